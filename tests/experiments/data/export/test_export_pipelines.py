"""An export that `transformers.pipeline` loads by the printed call has the run's metrics on the raw test texts and images."""

import json
import math
import re

import numpy as np
import pytest
import torch
from PIL import Image

from experiments import export, train
from experiments.config.options import make_config
from experiments.data.models import lora
from experiments.record import records
from experiments.runners import checkpointing
from experiments.runners.building import task_of

transformers = pytest.importorskip("transformers")
datasets = pytest.importorskip("datasets")
pytest.importorskip("peft")
pytestmark = pytest.mark.integration
MOODS = {"good film": "happy", "bad": "sad", "good good film film good film film": "happy", "bad film": "sad"}
TOPICS = {"good film": "c", "bad": "a", "film film bad": "b", "good": "a"}
SCORES = {"good film": 2.5, "bad": -1.25, "film film bad": 0.5, "good": 3.75}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    import tokenizers

    folder = tmp_path_factory.mktemp("pipelines")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"good": 0, "<end>": 1, "bad": 2, "film": 3, "?": 4}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    torch.manual_seed(0)
    sizes = {"vocab_size": 5, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    bert = {**sizes, "intermediate_size": 8, "initializer_range": 0.5, "pad_token_id": 1}
    text_models = {
        "moods": transformers.BertForSequenceClassification(
            transformers.BertConfig(**bert, id2label={0: "SAD", 1: "HAPPY"})
        ),
        "masked": transformers.BertForMaskedLM(transformers.BertConfig(**bert)),
        "gpt2": transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1)),
        "t5": transformers.T5Model(transformers.T5Config(**sizes, d_kv=4, d_ff=8, decoder_start_token_id=0)),
    }
    for name, model in text_models.items():
        options = {"eos_token": "<end>"}
        if name == "t5":
            words.post_processor = tokenizers.processors.TemplateProcessing("$A <end>", special_tokens=[("<end>", 1)])
            options["pad_token"] = "?"
        model.save_pretrained(folder / name)
        transformers.PreTrainedTokenizerFast(tokenizer_object=words, **options).save_pretrained(folder / name)
    for name, rows in {"moods": MOODS, "topics": TOPICS, "scores": SCORES}.items():
        part = datasets.Dataset.from_dict({"text": list(rows) * 2, "label": list(rows.values()) * 2})
        datasets.DatasetDict({"train": part, "test": part}).save_to_disk(folder / f"{name}-data")

    resnet = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    dino = transformers.Dinov2Config(hidden_size=8, num_hidden_layers=1, num_attention_heads=2, patch_size=4)
    crops = transformers.ConvNextImageProcessorPil(image_mean=[0.2, 0.4, 0.6], image_std=[0.1, 0.2, 0.3])
    for name, model in {"resnet": transformers.ResNetModel(resnet), "dino": transformers.Dinov2Model(dino)}.items():
        model.save_pretrained(folder / name)
        crops.save_pretrained(folder / name)
    generator = np.random.default_rng(0)
    for part in ("train", "test"):
        for k, name in enumerate(["cat", "dog", "eel"] * 2):
            (folder / "pictures" / part / name).mkdir(parents=True, exist_ok=True)
            pixels = generator.integers(0, 80 * (1 + k % 3), (20, 14, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / "pictures" / part / name / f"{k}.png")
    return folder


@pytest.fixture(autouse=True)
def beside_the_files(files, monkeypatch):
    monkeypatch.chdir(files)


def fine_tune(folder, words):
    """The last evaluation of a run."""
    common = "n=2 batch=2 rounds=3 partition=iid optimizer=adamw optimizer.lr=0.02 checkpoint_every=3"
    train.run(make_config(f"{common} track=off progress=false {words}".split()), folder)
    return records.read(folder).rows[-1]


def load_export(run, out, capsys, *words):
    capsys.readouterr()
    assert export.main([str(run), "format=transformers", f"out={out}", *words]) == 0
    (call,) = re.findall(r"load it with (.*)", capsys.readouterr().out)
    return eval(call, {"transformers": transformers})


def assert_metrics(pipeline, inputs, labels, recorded, tolerance=1e-4):
    answers = pipeline(inputs, top_k=len(set(labels)), batch_size=2)
    scores = [{each["label"]: each["score"] for each in answer} for answer in answers]
    loss = np.mean([-math.log(score[label]) for score, label in zip(scores, labels)])
    accuracy = np.mean([max(score, key=score.get) == label for score, label in zip(scores, labels)])
    assert loss == pytest.approx(recorded["eval/average/loss"], rel=tolerance)
    assert accuracy == pytest.approx(recorded["eval/average/accuracy"])


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ("moods", "task.model=transformers:moods task.lora=2 task.context=4"),
        ("moods", "task.model=transformers:moods"),
        ("topics", "task.model=transformers:moods task.lora={r:2,freeze_a:true}"),
        ("topics", "task.model=transformers:masked task.lora=2"),
        ("topics", "task.model=transformers:gpt2 task.lora=2"),
        ("topics", "task.model=transformers:t5 task.lora=2"),
        (
            "topics",
            "task/model=transformers task.model.name=gpt2 task.model.pretrained=false +task.model.n_layer=1 "
            "+task.model.n_embd=8 +task.model.n_head=2",
        ),
    ],
)
def test_exported_text_classifier_reproduces_the_recorded_metrics(tmp_path, monkeypatch, capsys, data, words):
    rows = MOODS if data == "moods" else TOPICS
    recorded = fine_tune(tmp_path / "run", f"task=hf task.path={data}-data {words}")
    monkeypatch.chdir(tmp_path)  # the export needs no data
    for merge in ("false", "true") if "lora" in words else ("false",):
        pipeline = load_export(tmp_path / "run", tmp_path / merge, capsys, f"merge={merge}")
        assert_metrics(pipeline, list(rows), list(rows.values()), recorded)
        assert transformers.AutoTokenizer.from_pretrained(tmp_path / merge)(list(rows), padding=True)


def test_pretrained_head_is_matched_to_the_classes_by_name(tmp_path, capsys):
    words = "task=hf task.path=moods-data task.model=transformers:moods task.lora=2"
    task = task_of(make_config([*words.split(), "n=2", "batch=2", "partition=iid"]))
    base = transformers.AutoModelForSequenceClassification.from_pretrained("moods")
    tokens = torch.tensor([[0, 3]])
    assert task.class_names == ("happy", "sad")
    torch.testing.assert_close(task.oracle.model.eval()(tokens).logits, base(tokens).logits.flip(1))

    recorded = fine_tune(tmp_path / "run", words)
    assert load_export(tmp_path / "run", tmp_path / "out", capsys).model.config.id2label == {0: "sad", 1: "happy"}
    with_base_config = transformers.pipeline(
        "text-classification", str(tmp_path / "out"), tokenizer=str(tmp_path / "out")
    )
    assert_metrics(with_base_config, [*MOODS], [name.upper() for name in MOODS.values()], recorded)


def test_export_of_an_old_checkpoint_keeps_its_frozen_random_pooler(tmp_path, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(lora, "_complete_head", lambda *_: [])  # as in 0.6.0
        recorded = fine_tune(
            tmp_path / "run", "task=hf task.path=topics-data task.model=transformers:masked task.lora=2"
        )
    pipeline = load_export(tmp_path / "run", tmp_path / "out", capsys)
    assert (tmp_path / "out" / "base-model").exists()
    assert_metrics(pipeline, list(TOPICS), list(TOPICS.values()), recorded)


def test_regression_has_no_sigmoid(tmp_path, capsys):
    words = "task=hf task.path=scores-data task.kind=regression task.model=transformers:moods task.lora=2"
    recorded = fine_tune(tmp_path / "run", words)
    answers = load_export(tmp_path / "run", tmp_path / "out", capsys)(list(SCORES))
    errors = [(answer["score"] - score) ** 2 for answer, score in zip(answers, SCORES.values())]
    assert np.mean(errors) == pytest.approx(recorded["eval/average/loss"], rel=1e-4)


@pytest.mark.parametrize("launch", ["here", pytest.param("workers", marks=pytest.mark.slow)])
def test_instruction_model_without_a_chat_template_reproduces_the_recorded_loss(tmp_path, capsys, launch):
    pairs = {"good film": "good", "bad bad film": "bad film", "film": "good good film", "bad": "bad"}
    part = datasets.Dataset.from_dict({"instruction": list(pairs), "output": list(pairs.values())})
    datasets.DatasetDict({"train": part, "test": part}).save_to_disk(tmp_path / "data")
    words = f"task=hf task.path={tmp_path}/data task.kind=completion task.model=transformers:gpt2 launch={launch}"
    recorded = fine_tune(tmp_path / "run", f"{words} task.lora={{r:2,freeze_a:true}}")
    pipeline = load_export(tmp_path / "run", tmp_path / "out", capsys)
    losses = []
    for instruction, response in pairs.items():
        chat = [{"role": "user", "content": instruction}, {"role": "assistant", "content": response}]
        start = len(pipeline.tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)["input_ids"])
        tokens = torch.tensor(pipeline.tokenizer.apply_chat_template(chat)["input_ids"])
        logits = pipeline.model(tokens[None]).logits[0]
        losses += torch.nn.functional.cross_entropy(logits[start - 1 : -1], tokens[start:], reduction="none").tolist()
    assert np.mean(losses) == pytest.approx(recorded["eval/average/loss"], rel=1e-5)


@pytest.mark.parametrize("lora", ["null", "{r:4,modules_to_save:[lm_head]}"])
def test_export_stops_at_the_token_that_ends_the_trained_responses(tmp_path, capsys, lora):
    tokenizer = transformers.AutoTokenizer.from_pretrained("gpt2")
    tokenizer.add_special_tokens({"additional_special_tokens": ["<stop>"]})
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}<stop>{% endfor %}"
    tokenizer.save_pretrained(tmp_path / "base")
    sizes = {"hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=len(tokenizer), eos_token_id=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "base")
    datasets.Dataset.from_list([{"instruction": "film", "output": "good"}] * 20).save_to_disk(tmp_path / "data")
    words = f"task=hf task.path={tmp_path}/data task.model=transformers:{tmp_path}/base task.lora={lora} rounds=12"
    fine_tune(tmp_path / "run", words)
    for merge in ("false",) if lora == "null" else ("false", "true"):
        pipeline = load_export(tmp_path / "run", tmp_path / merge, capsys, f"merge={merge}")
        (answer,) = pipeline("film<stop>", do_sample=False, max_new_tokens=9, return_tensors=True)
        assert tokenizer.convert_ids_to_tokens(answer["generated_token_ids"]) == ["film", "<stop>", "good", "<stop>"]


def list_pictures(files):
    pictures = sorted((files / "pictures" / "test").rglob("*.png"))
    return [str(file) for file in pictures], [file.parent.name for file in pictures]


@pytest.mark.parametrize(
    "words",
    [
        "task.model=transformers:dino task.lora=2 task.standardise=pretrained",
        "task.model=transformers:dino",
        "task.model=transformers:resnet task.lora=2 task.standardise=true",
    ],
)
def test_exported_image_classifier_reproduces_the_recorded_metrics(files, tmp_path, capsys, words):
    recorded = fine_tune(tmp_path / "run", f"task=images task.path=pictures task.size=12 {words}")
    for merge in ("false", "true") if "lora" in words else ("false",):
        pipeline = load_export(tmp_path / "run", tmp_path / merge, capsys, f"merge={merge}")
        assert_metrics(pipeline, *list_pictures(files), recorded, 1e-3)


def test_export_reproduces_the_metrics_of_resized_grey_images(tmp_path, capsys):
    words = "task=digits task.size=12 task.model=transformers:dino task.standardise=pretrained"
    recorded = fine_tune(tmp_path / "run", words)
    pixels, labels = task_of(make_config(["task=digits", "n=2"])).tested(0, 1000)
    images = [Image.fromarray((255 * x).round().byte().view(8, 8).numpy()) for x in pixels]
    pipeline = load_export(tmp_path / "run", tmp_path / "out", capsys)
    assert_metrics(pipeline, images, [str(label) for label in labels.tolist()], recorded, 1e-3)


def test_earlier_checkpoint_takes_names_and_statistics_from_the_data(files, tmp_path, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(checkpointing, "describe_inputs", lambda *_: None)
        words = "task=images task.path=pictures task.size=12 task.model=transformers:dino task.standardise=true"
        recorded = fine_tune(tmp_path / "run", words)
    assert_metrics(load_export(tmp_path / "run", tmp_path / "out", capsys), *list_pictures(files), recorded, 1e-3)

    monkeypatch.chdir(tmp_path)  # where the data are not
    assert export.main(["run", "format=transformers", "out=bare"]) == 0
    said = capsys.readouterr().out
    assert "no image processor" in said
    assert "task.path" in said
    assert json.loads((tmp_path / "bare" / "config.json").read_text())["id2label"]["0"] == "LABEL_0"
