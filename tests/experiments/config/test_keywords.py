"""`experiments.run` takes keywords with exactly one meaning, and its config holds only our own spelling."""

import inspect

import pytest
from torch import nn

import experiments
import gossip
from experiments._words import ALIASES, UNCLEAR_KEYWORDS
from experiments.api.keywords import expand_short_keys, translate_keywords
from experiments.config.composition.hints import suggest_option
from experiments.config.options import compose_config
from experiments.config.validation.schema import KEYS
from tests.support.python_runs import TEST, TRAIN, assert_same_run, fit

ARGUMENTS = set(inspect.signature(experiments.run).parameters)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("guess", "spelt_out"),
    [
        (
            {"momentum": 0.9, "wd": 0.1, "partition": "Dirichlet", "alpha": 0.5, "learning_rate": 0.3},
            {
                "optimizer": {"momentum": 0.9, "weight_decay": 0.1},
                "partition": "dirichlet",
                "partition.alpha": 0.5,
                "lr": 0.3,
            },
        ),
        (
            {
                "batch_size": 4,
                "criterion": nn.CrossEntropyLoss(label_smoothing=0.2),
                "max_epochs": 2,
                "random_state": 3,
            },
            {"batch": 4, "loss": nn.CrossEntropyLoss(label_smoothing=0.2), "epochs": 2, "seed": 3},
        ),
        (
            {"method": "CHOCO-SGD", "compressor": "Top-K", "ratio": 0.5, "gamma": 0.3, "scheduler": None},
            {"algorithm": "choco", "compressor": "topk", "compressor.ratio": 0.5, "algorithm.gamma": 0.3},
        ),
        (
            {"algorithm": "AD-PSGD", "cost": "lan", "latency": 0.1},
            {"algorithm": "adpsgd", "cost": "lan", "cost.links.latency": 0.1},
        ),
        ({"algorithm": "choco_block_sign", "gamma": 0.2}, {"recipe": "choco_block_sign", "algorithm.gamma": 0.2}),
    ],
)
def test_other_words_give_the_spelt_out_run(guess, spelt_out):
    assert_same_run(fit(**guess), fit(**spelt_out))


@pytest.mark.integration
def test_other_words_may_stand_for_every_argument(tmp_path):
    model = nn.Linear(4, 2)
    words = {"num_clients": 3, "num_rounds": 2, "output_dir": tmp_path, "verbose": False}
    guessed = experiments.run(net=model, train_dataset=TRAIN, eval_dataset=TEST, **words)
    assert_same_run(guessed, fit(model, n=3, rounds=2))
    assert tmp_path in guessed.folder.parents


@pytest.mark.integration
def test_a_named_task_lends_the_words_of_its_model():
    common = {"n": 2, "rounds": 1, "folder": None, "progress": False}
    spelt_out = experiments.run("mlp", task="digits", **{"task.model.hidden": [3]}, **common)
    assert_same_run(experiments.run("mlp", dataset="digits", hidden=[3], **common), spelt_out)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"algorithm": "beer", "partition": "dirichlet", "alpha": 0.5}, "algorithm.alpha or partition.alpha"),
        ({"algorithm": gossip.BEER(), "partition": "dirichlet", "alpha": 0.5}, "partition.alpha or algorithm.alpha"),
        ({"algorithm": "beer", "momentum": 0.5}, "algorithm.momentum or optimizer.momentum"),
        ({"algorithm": gossip.Choco(), "gamma": 0.5}, "algorithm.gamma=… would have no effect"),
        ({"alpha": 0.5}, "partition.alpha with partition=.*dirichlet"),
        ({"optimizer": "adam", "momentum": 0.5}, "optimizer.momentum with optimizer=momentum"),
        ({"algorithm": "robust_gossip", "attack": "sign_flip", "byzantine": 2}, "attack.count or attack.workers"),
        ({"algorithm": "fedavg", "count": 2}, "attack.count.*algorithm.count"),
        ({"attack": "sign_flip", "workers": 3}, "n=… sets the number of workers"),
        ({"num_workers": 3}, "n=… sets the number of workers"),
        ({"scheduler": "multistep", "steps": 3}, "rounds=…"),
        ({"batch": 4, "batch_size": 8}, "batch=… and batch_size=… mean the same"),
        ({"optimizer": {"momentum": 0.5}, "momentum": 0.9}, "mean the same"),
        ({"lr": 0.1, "learning_rate": 0.2}, "mean the same"),
        ({"algorithm": "chocco", "criterion": nn.MSELoss()}, "Did you mean choco"),
        ({"algorithm": "DP-SGD", "recipe": "dsgdm"}, "no such choice"),
        ({"algorithm": "DP-SGD", "max_grad_norm": 1.0}, r"may mean clip or algorithm\..*clip"),
        ({"val_loader": TEST}, "one data set.*validation=0.1"),
        ({"partition": "non-IID"}, "choose dirichlet"),
        ({"loss": "mse"}, "MSELoss"),
        ({"callbacks": [print]}, "does not take callbacks.*evaluate_with"),
        ({"sead": 1}, "Did you mean seed"),
    ],
)
def test_a_word_without_one_meaning_is_an_error(options, words):
    with pytest.raises(ValueError, match=words):
        fit(**options)


@pytest.mark.parametrize(
    ("printed", "meant"),
    [
        ("D-PSGD", {"algorithm": "dpsgd"}),
        ("DP-SGD", {"recipe": "dp_sgd"}),
        ("all-reduce SGD", {"algorithm": "allreduce"}),
        ("DiLoCo", {"algorithm": "diloco"}),
        ("RelaySGD", {"algorithm": "relay_sgd"}),
        ("local SGD", {"recipe": "local_sgd"}),
        ("SGD", {"algorithm": "SGD"}),
    ],
)
def test_printed_names_of_methods(printed, meant):
    assert translate_keywords({"algorithm": printed}) == meant


def test_dataset_is_a_task_or_the_training_set():
    assert translate_keywords({"dataset": "CIFAR-10"}) == {"task": "cifar10"}
    assert list(translate_keywords({"dataset": TRAIN})) == ["train"]


def test_users_keys_groups_and_choices_keep_their_meaning(tmp_path):
    files = {
        "mine.yaml": "defaults: [train, {method: small}, _self_]\nmomentum: 3\nlocal_steps: ${momentum}\n",
        "method/small.yaml": "# @package _global_\nseed: 1\n",
        "method/large.yaml": "# @package _global_\nbatch_size: 2\naccumulate: ${batch_size}\n",
        "algorithm/local_sgd.yaml": "defaults: [dpsgd]\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    options = {"hydra.searchpath": [f"file://{tmp_path}"], "hydra.job.config_name": "mine", "algorithm": "local_sgd"}
    options |= {"method": "large", "batch_size": 5, "momentum": 2}
    assert translate_keywords(options | {"max_epochs": 1}) == options | {"epochs": 1}
    assert expand_short_keys(options | {"weight_decay": 0.1}, {}) == options | {"optimizer.weight_decay": 0.1}


@pytest.mark.integration
def test_guesses_at_compare_get_the_way():
    run = fit()
    with pytest.raises(TypeError, match="It takes runs, x, y.*y=… chooses the metrics"):
        experiments.compare([run], metric="accuracy")
    with pytest.raises(TypeError, match="as one list"):
        experiments.compare(run, run)


def test_the_command_only_gives_hints():
    with pytest.raises(ValueError, match=r"Did you mean batch\?"):
        compose_config(["batch_size=4"])
    assert "attack.count or attack.workers" in suggest_option("byzantine", {"algorithm": {"byzantine": 1}})


def test_no_alias_is_an_option_too():
    assert not ALIASES.keys() & {*KEYS, *ARGUMENTS, *UNCLEAR_KEYWORDS}
