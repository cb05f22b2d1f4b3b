"""Pretraining ends in a folder that transformers loads, with the logits of the averaged model and the corpus's tokenizer."""

import copy

import pytest
import torch

from experiments import export, train
from experiments.config.options import make_config
from experiments.data import __main__ as data
from experiments.data.export import model_folder
from experiments.runners.building import build
from gossip.oracle.calls import logits

transformers = pytest.importorskip("transformers")
SMALL = "task.model.layers=2 task.model.width=8 task.model.heads=2"
MODELS = {
    "gpt": f"task/model=gpt {SMALL}",
    "llama": f"task/model=llama {SMALL} task.model.kv_heads=1",
    "untied llama": f"task/model=llama {SMALL} task.model.tied=false",
    "architecture": "task/model=transformers task.model.name=gpt2 task.model.pretrained=false +task.model.n_layer=1 "
    "+task.model.n_embd=8 +task.model.n_head=2",
    "pretrained": "task/model=transformers task.model.name=base",
}


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    import tokenizers

    folder = tmp_path_factory.mktemp("pretraining")
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({"to": 0, "be": 1, "or": 2, "not": 3, "?": 4, "<end>": 5}, "?")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>").save_pretrained(folder / "words")
    small = transformers.GPT2Config(vocab_size=5, n_layer=1, n_embd=8, n_head=2, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(small).save_pretrained(folder / "base")  # with one token too few
    (folder / "text.txt").write_text("to be or not to be " * 40)
    assert data.main([f"text={folder}/text.txt", f"tokenizer={folder}/words", f"out={folder}/tokens"]) == 0
    return folder


def pretrain(folder, model):
    words = "task=tokens task.path=tokens task.context=6 n=2 batch=2 rounds=3 optimizer=adamw optimizer.lr=0.05"
    chosen = make_config(f"{words} {model} checkpoint_every=10 track=off progress=false".split())
    return chosen, train.run(chosen, folder, keep=1)[-1]


@pytest.mark.integration
@pytest.mark.parametrize("name", MODELS)
def test_export_matches_the_averaged_model_and_includes_the_tokenizer(corpus, tmp_path, monkeypatch, name):
    monkeypatch.chdir(corpus)
    chosen, rows = pretrain(tmp_path / "run", MODELS[name])
    assert export.main([str(tmp_path / "run"), "format=transformers", f"out={tmp_path}/model"]) == 0
    loaded, found = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model", output_loading_info=True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    assert not any(found.values())
    prompt = tokenizer("not to be or", return_tensors="pt")["input_ids"]
    assert prompt.tolist() == [[3, 0, 1, 2]]
    average = copy.deepcopy(build(chosen).task.oracle.model).eval()
    torch.nn.utils.vector_to_parameters(rows.mean(0), average.parameters())
    torch.testing.assert_close(loaded(prompt).logits, logits(average(prompt)))
    assert loaded.config.eos_token_id == loaded.generation_config.eos_token_id == 5
    assert loaded.generate(prompt, max_new_tokens=1)[0, -1] == logits(average(prompt))[0, -1].argmax()


@pytest.mark.integration
def test_transformers_export_rejects_an_unconvertible_model(corpus, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(corpus)
    pretrain(tmp_path / "run", "task/model=lstm task.model.width=4")
    assert export.main([str(tmp_path / "run"), "format=transformers", f"out={tmp_path}/model"]) == 2
    assert "no counterpart" in capsys.readouterr().err
    assert not (tmp_path / "model").exists()


@pytest.mark.parametrize("model", ["mine.py:Net", {"_target_": "mine.Net"}])
def test_a_stored_config_builds_only_the_built_in_models(model):
    assert model_folder.rebuild_task({"_target_": "experiments.data.tasks.tokens.Tokens", "model": model}) is None


def exported(run, out, *words):
    return export.main([str(run), "format=transformers", f"out={out}", *words])


@pytest.mark.integration
@pytest.mark.parametrize("name", ["gpt", "llama", "pretrained"])
def test_export_needs_only_the_run_folder_and_rejects_model_changes(corpus, tmp_path, monkeypatch, capsys, name):
    monkeypatch.chdir(corpus)
    pretrain(tmp_path / "run", MODELS[name])
    assert exported(tmp_path / "run", tmp_path / "here", "task=tokens", "task.path=tokens") == 0
    assert "it has the record's test loss" in capsys.readouterr().out
    monkeypatch.chdir(tmp_path)
    assert exported("run", "there") == 0
    for file in ("model.safetensors", "tokenizer.json"):
        assert (tmp_path / "there" / file).read_bytes() == (tmp_path / "here" / file).read_bytes()
    if name == "gpt":
        assert exported("run", "there", f"task.path={corpus}/tokens") == 0
        assert exported("run", "other", f"task.path={corpus}/tokens", "task.model.heads=4") == 2
        assert "task.model.heads=2" in capsys.readouterr().err


@pytest.mark.integration
def test_second_export_replaces_the_first_and_preserves_user_files(corpus, tmp_path, monkeypatch):
    monkeypatch.chdir(corpus)
    pretrain(tmp_path / "run", MODELS["gpt"])
    (tmp_path / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nto\n")
    bert = transformers.BertTokenizer.from_pretrained(tmp_path)
    bert.chat_template = "{{ messages }}"
    bert.save_pretrained(tmp_path / "bert")
    out = tmp_path / "model"
    assert exported(tmp_path / "run", out, f"tokenizer={tmp_path}/bert") == 0
    assert "token_type_ids" in bert("to")
    assert "token_type_ids" not in transformers.AutoTokenizer.from_pretrained(out)("to")
    (out / "README.md").write_text("mine")
    (out / "generation_config.json").write_text("{}")
    assert exported(tmp_path / "run", out) == 0
    assert transformers.AutoTokenizer.from_pretrained(out).chat_template is None
    assert (out / "README.md").read_text() == "mine"
    assert {file.name: file.read_text() for file in (out / "former-1").iterdir()} == {"generation_config.json": "{}"}

    before, convert = (out / "model.safetensors").read_bytes(), model_folder.as_gpt2

    def convert_wrongly(model):
        (converted := convert(model)).lm_head.weight.data[0] += 0.1
        return converted

    monkeypatch.setattr(model_folder, "as_gpt2", convert_wrongly)
    assert exported(tmp_path / "run", out) == 2
    assert (out / "model.safetensors").read_bytes() == before


@pytest.mark.integration
def test_a_pretrained_model_keeps_its_stop_tokens(corpus, tmp_path, monkeypatch):
    monkeypatch.chdir(corpus)
    small = transformers.GPT2Config(vocab_size=6, n_layer=1, n_embd=8, n_head=2, bos_token_id=0, eos_token_id=[5, 4])
    transformers.GPT2LMHeadModel(small).save_pretrained(tmp_path / "chat")
    pretrain(tmp_path / "run", f"task.model=transformers:{tmp_path}/chat")
    assert exported(tmp_path / "run", tmp_path / "model") == 0
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert loaded.config.eos_token_id == loaded.generation_config.eos_token_id == [5, 4]
