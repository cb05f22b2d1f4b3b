"""Files of tokens as nanoGPT, llm.c and NumPy write them are read rightly, or refused with their name and the cause."""

import json
import pickle

import numpy as np
import pytest

from experiments.data.files import token_files
from experiments.data.files.token_files import open_corpus
from experiments.data.files.token_width import are_single_bytes


def words(count=4000, vocabulary=50257, seed=0):
    """Tokens with Zipf's law, the last one among them."""
    tokens = (vocabulary ** np.random.default_rng(seed).random(count)).astype(np.int64) - 1
    tokens[::97] = vocabulary - 1
    return tokens


def with_header(tokens, magic=20240520, version=1, dtype="<u2"):
    return np.array([magic, version, len(tokens)] + [0] * 253, "<i4").tobytes() + tokens.astype(dtype).tobytes()


def save(path, tokens, form):
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".npy":
        np.save(path, tokens.astype(form))
    elif form in ("gpt-2", "llama-3"):
        path.write_bytes(with_header(tokens) if form == "gpt-2" else with_header(tokens, 20240801, 7, "<u4"))
    else:
        tokens.astype(form).tofile(path)


def folder(path, tokens, form="<u2", suffix=".bin"):
    for split in ("train", "val"):
        save(path / f"{split}{suffix}", tokens, form)
    return str(path)


def everything(files):
    return np.concatenate([file.read(np.array([0]), file.count)[0] for file in files]).tolist()


@pytest.mark.parametrize("vocabulary", [4, 65, 257, 50257, 65536, 128256, 262144])
@pytest.mark.parametrize(
    ("form", "suffix"),
    [(form, ".bin") for form in ("<u2", "<u4", "<i8", "gpt-2", "llama-3")] + [("<u2", ".npy"), (">i4", ".npy")],
)
def test_all_token_formats_load_with_the_right_tokens_and_vocabulary(tmp_path, form, suffix, vocabulary):
    vocabulary = min(vocabulary, 2**16) if form in ("<u2", "gpt-2") else vocabulary
    tokens = words(4001, vocabulary)
    corpus = open_corpus(folder(tmp_path, tokens, form, suffix))
    assert (everything(corpus.train), corpus.vocabulary) == (tokens.tolist(), vocabulary)
    assert ("inferred from their content" in corpus.about) == (suffix == ".bin" and form.startswith("<"))


@pytest.mark.parametrize("dtype", ["uint16", "uint32"])
def test_token_dtype_is_inferred_correctly_or_raises_if_ambiguous(tmp_path, dtype):
    packed = words(4096, 256)
    packed[::64] = 60_000  # a special token at even places only
    regular = [np.arange(4000) % period for period in (2, 3, 10, 16, 1000)]
    unclear = [np.zeros(4000), words(10), np.tile([7, 3], 2000)]
    for tokens in (packed, *regular, *unclear):
        path = folder(tmp_path, tokens, dtype)
        try:
            assert everything(open_corpus(path).train) == tokens.tolist()
        except ValueError as error:
            assert "task.token_dtype=uint16" in str(error)  # noqa: PT017
            assert any(tokens is each for each in (*unclear, regular[0]))
        assert everything(open_corpus(path, token_dtype=dtype).train) == tokens.tolist()


def test_token_dtype_is_inferred_per_file_and_inherited_by_short_files(tmp_path):
    save(tmp_path / "train.bin", words(), "<u4")
    save(tmp_path / "val.bin", words(10), "<u4")
    assert everything(open_corpus(str(tmp_path)).val) == words(10).tolist()
    save(tmp_path / "val.bin", words(), "<u2")
    assert everything(open_corpus(str(tmp_path)).val) == words().tolist()


@pytest.mark.parametrize("count", [600, 4001])
@pytest.mark.parametrize("kind", ["4", "65", "200", "zipf", "utf-8"])
def test_tokens_of_one_byte_are_recognised(tmp_path, kind, count):
    if kind == "utf-8":
        tokens = np.frombuffer(("Étude: быть или не быть, 二 words.\n" * 99).encode()[:count], np.uint8)
    else:
        tokens = words(count, 256) if kind == "zipf" else np.random.default_rng(0).integers(int(kind), size=count)
    if (kind, count) != ("200", 600):  # too few to tell from noise
        assert everything(open_corpus(folder(tmp_path, tokens, "u1")).train) == tokens.tolist()


@pytest.mark.parametrize("count", [100, 1000, 100_000])
@pytest.mark.parametrize("vocabulary", [300, 4096, 32000, 50257])
def test_wider_tokens_are_not_taken_for_bytes(vocabulary, count):
    tokens = np.random.default_rng(count).integers(vocabulary, size=count)
    padded = np.concatenate((tokens, np.zeros(4 * count, int)))
    for each, form in ((tokens, "<u2"), (tokens, "<u4"), (padded, "<u2")):
        assert not are_single_bytes(each.astype(form).view("u1"))


@pytest.mark.parametrize(
    ("name", "other"),
    [
        ("{}_attention_mask.npy", np.ones(4000, bool)),
        ("{}_labels.npy", words().astype("<u2")),
        ("masks/{}.npy", np.ones(4000, "u1")),
        ("{}_lens.bin", np.full(40, 100, "<i4")),
        ("{}_keep.npy", (np.arange(4000) % 7 > 0).astype("<u2")),
        ("{}_starts.npy", np.arange(0, 10**6, 999)),
    ],
)
def test_mask_label_and_offset_files_are_skipped_with_a_warning(tmp_path, name, other):
    for split in ("train", "val"):
        save(tmp_path / ("ids/{}.npy" if "/" in name else "{}_ids.npy").format(split), words(), "<u2")
        save(tmp_path / name.format(split), other, other.dtype)
    with pytest.warns(UserWarning, match=f"left out: .*{name.format('train')}"):
        corpus = open_corpus(str(tmp_path))
    assert (everything(corpus.train), everything(corpus.val), corpus.vocabulary) == (*[words().tolist()] * 2, 50257)


def test_training_files_with_mixed_dtypes_warn(tmp_path):
    save(tmp_path / "train_counts.npy", words(40, 500), "<i8")
    with pytest.warns(UserWarning, match=r"train_counts\.npy holds int64"):
        open_corpus(folder(tmp_path, words(), suffix=".npy"))


def test_corpus_groups_shards_by_source_and_ignores_unrelated_files(tmp_path):
    names = ["fineweb_train_000001.bin", "fineweb_train_000002.bin", "site9_train.bin", "site10_train.bin"]
    names += ["train-00000-of-00002.bin", "train_code_3.bin"]
    for name in (*names, "fineweb_val_000000.bin", "test.bin", "pretrained.bin", "eval.bin", "._train.bin"):
        save(tmp_path / name, words(), "gpt-2")
    save(tmp_path / "backup" / "train.bin", words(), "gpt-2")
    corpus = open_corpus(str(tmp_path))
    assert [file.path.name for file in corpus.train + corpus.val] == [*names, "fineweb_val_000000.bin"]
    assert [file.source for file in corpus.train] == ["fineweb", "fineweb", "site9", "site10", "", "code"]
    for name in ("web/train/0.npy", "web/train/1.npy", "code/train/0.npy", "web/validation/0.npy"):
        save(tmp_path / "nested" / name, words().reshape(40, 100), "<u2")
    corpus = open_corpus(str(tmp_path / "nested"))
    assert ([file.source for file in corpus.train], everything(corpus.val)) == (
        ["code", "web", "web"],
        words().tolist(),
    )


class Trap:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return self.path.touch, ()


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_the_vocabulary_of_meta_pkl_is_read_without_unpickling(tmp_path, protocol):
    path, meta = folder(tmp_path, words(vocabulary=60)), {"itos": Trap(tmp_path / "ran"), "vocab_size": 65}
    (tmp_path / "meta.pkl").write_bytes(pickle.dumps(meta, protocol))
    assert (open_corpus(path).vocabulary, open_corpus(path, 100).vocabulary) == (65, 100)
    assert not (tmp_path / "ran").exists()
    (tmp_path / "meta.pkl").write_bytes(b"damaged")
    assert open_corpus(path).vocabulary == 60


@pytest.mark.parametrize(
    ("form", "suffix", "left"),
    [(form, ".bin", left) for form, left in [("<u2", -1), ("<u4", -2), ("<u4", 0), ("gpt-2", -2), ("llama-3", 100)]]
    + [("<u2", ".npy", left) for left in (-2, 20)],
)
def test_truncated_token_file_raises_on_open(tmp_path, form, suffix, left):
    path, file = folder(tmp_path, words(), form, suffix), tmp_path / f"train{suffix}"
    file.write_bytes(file.read_bytes()[:left])
    with pytest.raises(ValueError, match=rf"train\{suffix} .*truncated"):
        open_corpus(path)


def test_token_file_truncated_after_opening_raises_on_read(tmp_path):
    corpus = open_corpus(folder(tmp_path, words()))
    (tmp_path / "train.bin").write_bytes(b"..")
    with pytest.raises(ValueError, match=r"train\.bin was truncated during the run"):
        everything(corpus.train)


@pytest.mark.parametrize(("form", "token"), [("<u2", 100), ("<u4", 2**32 - 1), ("<i8", -100)])
def test_out_of_vocabulary_token_raises_on_open_or_read(tmp_path, monkeypatch, form, token):
    tokens = words(vocabulary=100)
    tokens[1234] = token
    path, message = folder(tmp_path, tokens, form), rf"train\.bin has the token {token} at position 1234.*0 to 99\."
    with pytest.raises(ValueError, match=message):
        open_corpus(path, 100)
    monkeypatch.setattr(token_files, "PROBED", 400)
    assert open_corpus(path).vocabulary == 128
    with pytest.raises(ValueError, match=message):
        open_corpus(path, 100).train[0].read(np.array([0, 1200]), 50, 100)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("val.bin", with_header(words(), magic=20240522), "magic number 20240522"),
        ("val.bin", with_header(words(), dtype="<u4"), "too long"),
        ("val.bin", b"version https://git-lfs.github.com/spec/v1\n" * 2, "does not look like a token file"),
        ("val.bin", b"PK\x03\x04" + bytes(range(256)), "does not look like a token file"),
        ("val_2.npy", pickle.dumps(words()), "does not look like a token file"),
        ("val_2.npy", np.ones(9), "holds float64"),
        ("val_2.npy", np.array([{}]), "holds object"),
        ("val_2.npy", np.asfortranarray(words().reshape(2, -1)), "Fortran order"),
        ("val.npy", words(), "may hold the same tokens"),
        ("val.bin", None, "no tokens to test on"),
        ("tokens.json", b'{"version": 1, "fi', "truncated or damaged"),
        ("tokens.json", json.dumps({"version": 2, "files": {}}).encode(), "format version is not 1"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_token_files_and_manifests_raise(tmp_path, name, content, message):
    path = folder(tmp_path, words())
    if isinstance(content, bytes):
        (tmp_path / name).write_bytes(content)
    elif content is None:
        (tmp_path / name).unlink()
    else:
        np.save(tmp_path / name, content)
    with pytest.raises(ValueError, match=message):
        open_corpus(path)
