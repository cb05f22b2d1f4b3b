"""For each allowed pair of the command's features, a resumed run records what an unbroken one does, except for wall time."""

import itertools
import shutil

import pytest
import torch
from torch import nn

import gossip
from experiments import train
from experiments.data.supervised.task import Supervised
from experiments.record import records
from gossip.run.support import CONFLICTS, FEATURES
from tests.support import configs, slow_unless
from tests.support.pairwise import choose_sample

COMMON = "task=python task.path=unused n=4 topology=ring partition=lognormal batch=4 dtype=float64 optimizer=momentum"
COMMON += " scheduler=cosine rounds=12 evaluate_every=1 checkpoint_every=3 track=off progress=false"
COST = "cost=wan cost/work=exponential"
OPTIONS = {
    "lockstep": "clock=lockstep",
    "asynchronous": "clock=asynchronous",
    "simulated_live": "clock=live",
    "local_steps": "local_steps=2",
    "interval": f"interval=0.03 {COST}",
    "overlap": "overlap=true",
    "buffers": "buffers=mix",
    "nonfinite": "nonfinite=skip +task.spikes=[0,6] evaluate_every=3",  # with overlap, a repair takes another round
    "reweight": "clock.reweight=true",
    "faults": "faults=rejoin faults.round=3 faults.back=8",
    "attack": "attack=label_flip",
    "cost": COST,
    "budget": "budget=megabytes:0.008",
    "here": "launch=here",
    "blocks": "launch=blocks launch.processes=2",
    "workers": "launch=workers",
}
LEFT_OUT = {
    "live": "real time does not repeat",
    "compile": "test_compiled_rounds.py resumes such runs",
    "timed_death": "real time does not repeat",
    "resume_average": "it is meant to change the run",
    "torchrun": "its ranks run the code of launch=workers",
}
CLOCKS, LAUNCHES = {"lockstep", "asynchronous", "simulated_live"}, {"here", "blocks", "workers"}
ALGORITHMS = {
    "dpsgd": "algorithm=dpsgd",
    "choco": "algorithm=choco compressor=topk compressor.ratio=0.5",
    "random_walk": "algorithm=random_walk",  # it has idle workers, and hands its model on
}
UNSUPPORTED = {  # what the algorithm's own flags exclude
    "dpsgd": set(),
    "choco": {"nonfinite"},
    "random_walk": {"asynchronous", "simulated_live", "reweight", "nonfinite", "overlap"},
}


class Spiking(Supervised):
    """A task with BatchNorm and dropout, in which worker 1 has a gradient of NaN in the steps `spikes`."""

    def __init__(self, path, spikes=(), model=None, **options):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            x = torch.randn(80, 4) + 1
            model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.1), nn.Linear(5, 2))
        super().__init__(model, (x, (x[:, 0] > 1).long()), (x, (x[:, 0] > 1).long()), **options)
        self.spikes = torch.tensor(list(spikes))

    def gradient(self, x, workers, step):
        g, losses = super().gradient(x, workers, step)
        is_spike = (workers == 1) & torch.isin(torch.as_tensor(step), self.spikes)
        return g.masked_fill(is_spike[:, None], torch.nan), losses


def complete(pair):
    """Return the features of a run with this pair. It has one clock and one launch."""
    features = set(pair)
    if not features & CLOCKS:
        features.add("asynchronous" if "reweight" in pair else "lockstep")
    return features if features & LAUNCHES else features | {"here"}


def is_allowed(features, algorithm):
    if len(features & CLOCKS) > 1 or len(features & LAUNCHES) > 1 or features & UNSUPPORTED[algorithm]:
        return False
    if features & {"blocks", "workers"} and ("simulated_live" in features or {"asynchronous", "faults"} <= features):
        return False  # these are simulated in one process
    return not any({conflict.first, conflict.second} <= features for conflict in CONFLICTS)


RUNS = dict.fromkeys(
    tuple(sorted(complete(pair), key=list(OPTIONS).index)) for pair in itertools.combinations(OPTIONS, 2)
)
CASES = [(run, algorithm) for run in RUNS for algorithm in ALGORITHMS if is_allowed(set(run), algorithm)]
IN_ONE_PROCESS = [case for case in CASES if "here" in case[0]]
IN_PROCESSES = [case for case in CASES if "here" not in case[0]]


def with_sample(cases, always):
    """Return the cases as parameters. All are slow but `always` and a few in which each feature and algorithm occurs."""
    names = [*OPTIONS, *ALGORITHMS]
    sample = (
        choose_sample(cases, lambda case: [name in (*case[0], case[1]) for name in names]) if always is None else always
    )
    return [slow_unless(case in sample, " ".join(case[0]), case[1]) for case in cases]


def compare_resumed_with_unbroken(features, algorithm, folder):
    options = [COMMON, ALGORITHMS[algorithm], *(OPTIONS[name] for name in features.split())]
    words = [*dict.fromkeys(" ".join(options).split()), f"task._target_={__name__}.Spiking"]
    train.run(configs.config(*words), folder / "unbroken")
    shutil.copytree(folder / "unbroken", folder / "broken")
    (folder / "broken/checkpoint.2.pt").replace(folder / "broken/checkpoint.pt")
    saved = gossip.checkpoint.read(folder / "broken/checkpoint.pt")["round"]
    train.run(configs.config(*words, f"resume={folder / 'broken'}"), folder / "resumed")
    unbroken, resumed = (
        [row | {"seconds": 0} for row in records.read(folder / name).rows if row["round"] > saved]
        for name in ("unbroken", "resumed")
    )
    assert len(unbroken) > 1
    assert resumed == [pytest.approx(row, rel=1e-12, abs=0, nan_ok=True) for row in unbroken]
    if "nonfinite" in features:
        assert unbroken[-1]["nonfinite/left_out"] > 0


def test_every_feature_of_the_command_is_paired_or_left_out_for_a_reason():
    assert {name for name, feature in FEATURES.items() if feature.command} == {*OPTIONS, *LEFT_OUT}


@pytest.mark.parametrize(("features", "algorithm"), with_sample(IN_ONE_PROCESS, None))
def test_resumed_run_equals_unbroken_run(features, algorithm, tmp_path):
    compare_resumed_with_unbroken(features, algorithm, tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("features", "algorithm"),
    with_sample(
        IN_PROCESSES,
        [(("lockstep", "nonfinite", "blocks"), "dpsgd"), (("lockstep", "faults", "workers"), "random_walk")],
    ),
)
def test_resumed_processes_equal_unbroken_ones(features, algorithm, tmp_path):
    compare_resumed_with_unbroken(features, algorithm, tmp_path)


def test_survivors_resume_as_a_smaller_run_only_from_their_average(tmp_path):
    words = [*COMMON.split(), "partition=iid", "scheduler=constant", f"task._target_={__name__}.Spiking"]
    train.run(configs.config(*words, "faults=kill", "faults.round=2", "rounds=3"), tmp_path / "first")
    words += ["n=3", "faults=none", "rounds=5", f"resume={tmp_path / 'first'}"]
    with pytest.raises(ValueError, match="n=4 before and 3 now"):
        train.run(configs.config(*words, "resume_changed=true"), tmp_path / "second")
    with pytest.warns(UserWarning, match="resumed by n=3"):
        train.run(configs.config(*words, "resume_average=true"), tmp_path / "second")
    assert records.read(tmp_path / "second").rows[-1]["round"] == 5
