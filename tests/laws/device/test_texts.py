"""On an accelerator, the command computes padded texts of all workers in one pass, with the gradients of the CPU."""

import json
import os

import pytest
import torch
from torch.testing import assert_close

from experiments.config.options import make_config
from experiments.data.text.text_classification import TAKE_4D_MASKS
from experiments.runners.building import build
from tests.support import made_once, values
from tests.support.accelerator import failure, launch_on_accelerator, selected

pytestmark = pytest.mark.integration

WORKERS = torch.arange(4)
SMALL = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
OPTIONS = dict.fromkeys(TAKE_4D_MASKS, NO_DROPOUT) | {
    "albert": {"classifier_dropout_prob": 0.0},
    "distilbert": {"dropout": 0.0, "attention_dropout": 0.0, "seq_classif_dropout": 0.0, "hidden_dim": 8},
    "llama": {},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 1, "eos_token_id": 1},
}


def build_task(device, name, options, *overrides):
    arguments = ["task=hf", "task.path=json", "task.data_files=reviews.jsonl", "partition=iid", "n=4", "batch=2"]
    arguments += ["task.model=transformers", "task.model.pretrained=false", f"task.model.name={name}"]
    arguments += [f"+task.model.{key}={value}" for key, value in (SMALL | options | {"initializer_range": 0.3}).items()]
    return build(make_config([*arguments, *overrides, f"device={device}"])).task


def compute_gradients(task, workers=WORKERS):
    return task.gradient(task.initial().repeat(len(workers), 1), workers, 0)[0].cpu().clone()


def compare_with_cpu(name, overrides, kind):
    on_device, on_cpu = (build_task(device, name, OPTIONS[name], *overrides) for device in (kind, "cpu"))
    assert_close(compute_gradients(on_device), compute_gradients(on_cpu), rtol=1e-3, atol=1e-4)
    assert on_device.oracle.gradient_path.name == "vmap"


def check_left_padding(kind):
    on_device, on_cpu = (build_task(device, "llama", {}) for device in (kind, "cpu"))
    on_device.tokenizer.padding_side = on_cpu.tokenizer.padding_side = "left"
    assert_close(compute_gradients(on_device), compute_gradients(on_cpu), rtol=1e-3, atol=1e-4)
    assert on_device.oracle.gradient_path.name == "vmap"


def check_attention_dropout(kind):
    with pytest.warns(UserWarning, match="attn_implementation=eager"):
        compute_gradients(build_task(kind, "bert", {}))
    task = build_task(kind, "bert", {"attn_implementation": "eager"})
    together = compute_gradients(task)
    assert task.oracle.gradient_path.name == "vmap"
    alone = torch.cat([compute_gradients(task, worker[None]) for worker in WORKERS])
    assert_close(together, alone, rtol=1e-3, atol=1e-4)


CASES = {name: (compare_with_cpu, name, ()) for name in sorted(OPTIONS)}
CASES["pairs of texts, in parts"] = (compare_with_cpu, "bert", ("task.input=[text,title]", "accumulate=2"))
CASES["adapters"] = (compare_with_cpu, "llama", ("task.lora=2",))
CASES["left padding"] = (check_left_padding,)
CASES["attention dropout"] = (check_attention_dropout,)


def run_cases(rank, size, store, kind, folder):
    os.chdir(folder)
    os.environ["HF_DATASETS_CACHE"] = str(folder / "cache")
    rows = [{"text": "ab"[i % 2] * (1 + 7 * i % 23), "title": str(i), "label": i % 2} for i in range(40)]
    (folder / "reviews.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {name: failure(*case, kind) for name, case in selected(CASES).items()}


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    pytest.importorskip("datasets")
    pytest.importorskip("peft")
    folder = tmp_path_factory.mktemp("texts")
    return values(made_once(tmp_path_factory, __name__, lambda: launch_on_accelerator(run_cases, 1, folder, folder)))[0]


@pytest.mark.parametrize("name", selected(CASES))
def test_padded_texts_are_batched_across_workers_and_match_cpu(name, failures):
    assert not failures[name], failures[name]
