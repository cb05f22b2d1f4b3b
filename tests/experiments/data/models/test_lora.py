"""`task.lora` trains as a plain loop with peft does, and its export loads with the outputs of the averaged model."""

import copy
import json
import shlex
import sys

import pytest
import torch
from hydra.errors import InstantiationException

import experiments
import gossip
from experiments import export, train
from experiments.config.options import make_config
from experiments.data import __main__ as data
from experiments.data.export import adapter_folder
from experiments.runners.building import task_of
from tests.support.guides import blocks, page, ran

transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
PROMPT = torch.tensor([[3, 0, 1, 2]])
TOKENS = "task=tokens task.path=tokens task.context=6"
GPT2 = f"{TOKENS} task.model=transformers:base"
LAUNCHES = pytest.mark.parametrize("launch", ["here", pytest.param("workers", marks=pytest.mark.slow)])
OWN = """
import peft, transformers

def model():
    config = peft.LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True)
    return peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained("base"), config, "mine")
"""


def gpt2(vocabulary=6):
    sizes = {"vocab_size": vocabulary, "n_layer": 1, "n_embd": 8, "n_head": 2, "initializer_range": 0.3}
    dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(bos_token_id=5, eos_token_id=5, **sizes, **dropout))


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    import tokenizers

    folder = tmp_path_factory.mktemp("lora")
    vocabulary = {"to": 0, "be": 1, "or": 2, "not": 3, "?": 4, "<end>": 5}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    torch.manual_seed(0)
    bert = transformers.DistilBertConfig(vocab_size=6, dim=8, n_layers=1, n_heads=2, hidden_dim=8, pad_token_id=5)
    resnet = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic", num_labels=3)
    models = {"base": gpt2(), "other": gpt2(), "small": gpt2(5), "bert": transformers.DistilBertModel(bert)}
    for name, model in (models | {"resnet": transformers.ResNetForImageClassification(resnet)}).items():
        model.save_pretrained(folder / name)
        transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>").save_pretrained(folder / name)
    (folder / "text.txt").write_text("to be or not to be ? " * 40)
    rows = ({"text": text, "label": k} for k, text in [*enumerate(("to be", "or not", "be ?"))] * 8)
    (folder / "texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "own.py").write_text(OWN)
    assert data.main([f"text={folder}/text.txt", f"tokenizer={folder}/base", f"out={folder}/tokens"]) == 0
    return folder


@pytest.fixture(autouse=True)
def beside_the_files(files, monkeypatch):
    monkeypatch.chdir(files)


def fine_tune(folder, words):
    """The task, and its model with the average of the workers' parameters."""
    common = "n=2 batch=2 rounds=3 optimizer.lr=0.5 checkpoint_every=3 track=off progress=false"
    config = make_config(f"{common} {words}".split())
    rows, task = train.run(config, folder, keep=1)[-1], task_of(config)
    average = copy.deepcopy(task.oracle.model).eval()
    torch.nn.utils.vector_to_parameters(rows.mean(0), [p for p in average.parameters() if p.requires_grad])
    return task, average


def exported(run, out, *words):
    return export.main([str(run), "format=transformers", f"out={out}", *words])


def assert_same_logits(found, expected, inputs=PROMPT):
    torch.testing.assert_close(found.eval()(inputs).logits, expected.eval()(inputs).logits, atol=1e-4, rtol=1e-4)


@LAUNCHES
def test_lora_training_matches_a_plain_peft_loop(tmp_path, launch):
    task, average = fine_tune(
        tmp_path, f"{GPT2} task.lora={{r:2,lora_alpha:6,bias:none,use_dora:null}} launch={launch}"
    )
    torch.manual_seed(0)
    config = peft.LoraConfig(r=2, lora_alpha=6, task_type="CAUSAL_LM", fan_in_fan_out=True)
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained("base"), config)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(3):  # with two workers, D-PSGD is SGD on the workers' batches together
        inputs, targets = (part.flatten(0, 1) for part in task.batch(torch.arange(2), step))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs).logits.flatten(0, 1), targets.flatten()).backward()
        optimizer.step()
    torch.testing.assert_close(average.state_dict(), model.state_dict(), atol=1e-5, rtol=1e-4)
    assert len(task.initial()) == 2 * (8 + 24)
    with model.disable_adapter():
        assert not torch.allclose(model(PROMPT).logits, average(PROMPT).logits, atol=1e-2)


def test_bf16_agrees_with_a_loop_under_autocast(tmp_path):
    task, average = fine_tune(tmp_path, f"{GPT2} task.lora=2 precision=bf16")
    model = copy.deepcopy(task.oracle.model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(3):
        optimizer.zero_grad()
        for inputs, targets in task.each_batch(torch.arange(2), step):
            with torch.autocast("cpu", torch.bfloat16):
                loss = torch.nn.functional.cross_entropy(model(inputs).logits.flatten(0, 1), targets.flatten())
            (loss / 2).backward()
        optimizer.step()
    found, expected = (task.layout.flatten(each).detach() for each in (average, model))
    assert (found - expected).norm() < 0.1 * (expected - task.initial()).norm()


@LAUNCHES
def test_a_resnet_on_resized_images_agrees_with_a_plain_loop(tmp_path, launch):
    words = f"task.model=transformers:resnet task.size=12 dtype=float64 launch={launch}"
    fine_tune(tmp_path, words)
    small = task_of(make_config(["n=2", "batch=2", "dtype=float64"]))
    torch.manual_seed(0)
    options = {"num_labels": 10, "ignore_mismatched_sizes": True}
    model = transformers.AutoModelForImageClassification.from_pretrained("resnet", **options).double().train()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(3):  # two workers average at each step, but BatchNorm sees each one's batch alone
        optimizer.zero_grad()
        for pixels, labels in small.each_batch(torch.arange(2), step):
            images = torch.nn.functional.interpolate(pixels.view(2, 1, 8, 8), 12, mode="bilinear").expand(-1, 3, -1, -1)
            (torch.nn.functional.cross_entropy(model(images).logits, labels) / 2).backward()
        optimizer.step()
    found = gossip.export(tmp_path / "checkpoint.pt")
    for name, expected in model.named_parameters():
        torch.testing.assert_close(found[name], expected.detach(), atol=1e-8, rtol=0)


def test_resumed_lora_run_matches_an_uninterrupted_run(tmp_path):
    words = f"{GPT2} task.lora={{r:2,lora_dropout:0.3}} optimizer=adamw"
    _, unbroken = fine_tune(tmp_path / "whole", f"{words} rounds=6")
    fine_tune(tmp_path / "half", words)
    _, resumed = fine_tune(tmp_path / "half", f"{words} rounds=6 resume={tmp_path / 'half'}")
    torch.testing.assert_close(resumed.state_dict(), unbroken.state_dict())


def test_instruction_tuning_tutorial_trains_exports_and_generates(files, tmp_path, monkeypatch, capsys):
    pytest.importorskip("datasets")
    monkeypatch.chdir(tmp_path)
    text = page("tutorials/pretrained.md").replace("HuggingFaceTB/SmolLM2-135M-Instruct", str(files / "base"))
    (row,) = json.loads(blocks(text, "json")[0])
    rows = [row | {"response": "to be", "category": category} for category in "abcd" * 10]
    (tmp_path / "instructions.json").write_text(json.dumps(rows))
    training, exporting = map(shlex.split, blocks(text, "bash")[0].replace("\\\n", "").splitlines())
    monkeypatch.setattr(sys, "argv", ["train", *training[2:], "track=off", "progress=false"])
    train.cli()
    assert export.main(exporting[2:]) == 0
    call = capsys.readouterr().out.rpartition("load it with ")[2].strip()
    assert call.replace("'", '"') in blocks(text)[0]
    names, _ = ran(blocks(text)[0])
    assert names["answer"][0]["generated_text"][-1]["role"] == "assistant"
    model = names["chat"].model
    adapted = model(PROMPT).logits
    model.disable_adapters()
    assert not torch.allclose(model(PROMPT).logits, adapted, atol=1e-2)


def test_all_workers_use_one_copy_of_the_base_model():
    task = task_of(make_config(f"{GPT2} task.lora=2 n=3 batch=2".split()))
    embedding, seen = task.oracle.model.get_input_embeddings(), set()
    with torch.nn.modules.module.register_module_forward_pre_hook(
        lambda layer, _: seen.add(layer.weight.data_ptr()) if getattr(layer, "num_embeddings", 0) == 6 else None
    ):
        rows = task.initial().repeat(3, 1)
        task.gradient(rows, torch.arange(3), 0)
        task.evaluate(rows)
    assert seen == {embedding.weight.data_ptr()}


@pytest.mark.parametrize(
    ("words", "writes_base"),
    [
        (f"{GPT2} task.lora=2", False),
        (f"{GPT2} task.lora={{r:2,use_dora:true,target_modules:[c_fc]}} dtype=float64", False),
        (f"{GPT2} task.lora={{r:2,init_lora_weights:pissa}}", False),
        (f"{TOKENS} task.model=own.py:model", False),
        (f"{TOKENS} task/model=llama task.model.layers=1 task.model.width=8 task.model.heads=2 task.lora=2", True),
    ],
)
def test_the_adapter_and_the_merged_model_have_the_logits_of_the_average(tmp_path, monkeypatch, words, writes_base):
    _, average = fine_tune(tmp_path / "run", words)
    if not writes_base:
        monkeypatch.chdir(tmp_path)  # the export needs neither the data nor the user's file
    out = tmp_path / "out"
    assert exported(tmp_path / "run", out) == 0
    assert (out / "base-model").exists() == writes_base
    name = peft.PeftConfig.from_pretrained(out).base_model_name_or_path
    loaded = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(name), out)
    assert_same_logits(loaded, average.float())
    prompt = transformers.AutoTokenizer.from_pretrained(out)("not to be or", return_tensors="pt")
    assert loaded.generate(**prompt, max_new_tokens=1)[0, -1] == average(PROMPT).logits[0, -1].argmax()

    assert exported(tmp_path / "run", out, "merge=true") == 0
    assert not [*out.glob("adapter*"), *out.glob("base-model/*"), *out.glob("former-*")]
    assert_same_logits(transformers.AutoModelForCausalLM.from_pretrained(out).float(), average)
    assert exported(tmp_path / "run", out) == 0
    assert not [*out.glob("config.json"), *out.glob("model*"), *out.glob("former-*")]


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
def test_an_adapter_of_a_tied_output_layer_is_not_merged_into_the_embedding(tmp_path):
    _, average = fine_tune(tmp_path / "run", f"{GPT2} task.lora={{r:2,target_modules:[lm_head]}}")
    assert exported(tmp_path / "run", tmp_path / "out", "merge=true") == 0
    assert_same_logits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out"), average)


def test_adapter_export_includes_resized_token_embeddings(tmp_path):
    _, average = fine_tune(tmp_path / "run", f"{TOKENS} task.model=transformers:small task.lora=2")
    assert exported(tmp_path / "run", tmp_path / "out") == 0
    assert_same_logits(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "out"), average, PROMPT + 2)


def test_the_new_head_of_a_classifier_is_trained_and_exported(tmp_path, capsys):
    pytest.importorskip("datasets")
    words = "task=hf task.path=json task.data_files=texts.jsonl task.model=transformers:bert task.lora=2"
    task, average = fine_tune(tmp_path / "run", words)
    assert sum("classifier" in name for name in task.layout.names) == 4
    assert exported(tmp_path / "run", tmp_path / "out") == 0
    assert "num_labels=3" in capsys.readouterr().out
    base = transformers.AutoModelForSequenceClassification.from_pretrained("bert", num_labels=3)
    assert_same_logits(peft.PeftModel.from_pretrained(base, tmp_path / "out"), average)


def test_resnet_adapter_export_writes_its_base_model_and_keeps_the_test_loss(tmp_path, capsys):
    fine_tune(tmp_path / "run", "task=digits task.size=12 task.model=transformers:resnet task.lora=2")
    assert exported(tmp_path / "run", tmp_path / "out", "device=cpu") == 0
    said = capsys.readouterr().out
    assert "it has the record's test loss" in said
    assert "base-model" in said


@pytest.mark.parametrize("base", ["named", "changed", "nameless"])
def test_peft_model_from_python_exports_only_with_a_reloadable_base(tmp_path, capsys, base):
    torch.manual_seed(0)
    model = gpt2() if base == "nameless" else transformers.AutoModelForCausalLM.from_pretrained("base")
    if base == "changed":
        model.get_input_embeddings().weight.data[4] += 0.1
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True))
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(6, (16, 5))]
    options = {"n": 2, "batch": 2, "rounds": 2, "lr": 0.5, "checkpoint_every": 2, "progress": False}
    result = experiments.run(model, samples, samples, folder=tmp_path, **options)
    (checkpoint,) = {file.resolve() for file in tmp_path.rglob("checkpoint.pt")}
    if base == "named":
        assert exported(checkpoint, tmp_path / "out") == 0
        assert_same_logits(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "out"), result.model)
    else:
        assert exported(checkpoint, tmp_path / "out") == 2
        assert "model.save_pretrained" in capsys.readouterr().err


def test_export_writes_nothing_on_output_mismatch_or_invalid_options(tmp_path, monkeypatch, capsys):
    run, out = tmp_path / "run", tmp_path / "out"
    fine_tune(run, f"{GPT2} task.lora=2")
    monkeypatch.setattr(adapter_folder, "_load", lambda base, *_: base)
    monkeypatch.setattr(adapter_folder, "merge_adapter", lambda model: model.unload())
    for folder, words, said in [
        (out, [], "outputs differ"),
        (out, ["merge=true"], "outputs differ"),
        (out, ["task.model=transformers:other"], "fits only the base model"),
        (out, ["task.lora={r:2,lora_alpha:64}"], "which had task.lora=2"),
        (out, ["merge=yes"], "merge must be true or false"),
        ("base", [], "holds the base model"),
    ]:
        assert exported(run, folder, *words) == 2
        assert said in capsys.readouterr().err
        assert not list(out.glob("*"))


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (f"{GPT2} task.lora=0", "at least 1"),
        (f"{GPT2} task.lora={{rank:4}}", r"Did you mean r\?"),
        (f"{GPT2} task.lora={{megatron_core:mine}}", "no field megatron_core"),
        (f"{GPT2} task.lora={{target_modules:[nowhere]}}", "peft cannot apply"),
        (f"{TOKENS} task.model=own.py:model task.lora=2", "has adapters already"),
        ("task=digits task.lora=2", "name the layers"),
    ],
)
def test_invalid_lora_options_raise(words, said):
    with pytest.raises((ValueError, InstantiationException), match=said):
        task_of(make_config([*words.split(), "n=2"]))
