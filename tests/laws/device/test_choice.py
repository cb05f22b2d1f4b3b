"""Each process gets its own GPU under every launcher, and NCCL is taken where it can be."""

import contextlib
import functools
import io
import logging
import multiprocessing
import os
import re
import sys
import warnings
from unittest import mock

import pytest
import torch

import experiments
import gossip
from experiments import doctor, train
from experiments.api import sweep_jobs
from experiments.jobs import parcel
from experiments.record import records
from experiments.runners.devices import devices_of, reserve_gpus
from experiments.runners.processes import launch as launcher
from tests.support import under_torchrun, until, values
from tests.support.accelerator import assert_equal, attach, emulated_only, launch_on_accelerator, require
from tests.support.configs import config

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800)]  # one launch of processes runs many cases
# (the launcher's variables, the device that the user has set, the device that the process gets) with four GPUs
LAUNCHES = [
    ({}, None, 0),
    ({"LOCAL_RANK": "2"}, None, 2),
    ({"SLURM_LOCALID": "3"}, None, 3),
    ({"OMPI_COMM_WORLD_LOCAL_RANK": "1"}, None, 1),
    ({"MPI_LOCALRANKID": "2"}, None, 2),
    ({"SLURM_LOCALID": "0", "LOCAL_RANK": "3"}, None, 3),
    ({"LOCAL_RANK": "5"}, None, 1),
    ({"LOCAL_RANK": "2"}, 0, 0),
    ({"LOCAL_RANK": "2"}, 3, 3),
]


def connects(number, size, store, kind):
    variables, device_index, _ = LAUNCHES[number]
    os.environ.update(variables)
    if device_index is not None:
        torch.accelerator.set_device_index(device_index)
    gossip.connect(0, 1, f"{store}-{number}")
    assert torch.zeros(1, device=kind).device == gossip.local_device()
    return gossip.local_device().index


@emulated_only
def test_process_defaults_to_gpu_of_its_local_rank(tmp_path):
    assert values(launch_on_accelerator(connects, len(LAUNCHES), tmp_path)) == [index for *_, index in LAUNCHES]


def connects_in_batch_job(rank, size, store, kind):
    os.environ.update(SLURM_LOCALID="0", SLURM_PROCID="0", SLURM_NTASKS="1")
    with mock.patch.object(logging.getLogger("gossip"), "warning") as warning:
        gossip.connect(rank, size, store)
        index = gossip.local_device().index
        gossip.disconnect()
        gossip.connect(rank, size, store, device=f"{kind}:3")  # on purpose, so without a warning
        gossip.disconnect()
        gossip.connect(rank, size, store)  # both stay there
        gossip.disconnect()
    return index, [(text % tuple(rest)).partition(" while")[0] for (text, *rest), _ in warning.call_args_list]


@emulated_only
def test_spawned_ranks_of_one_slurm_task_take_their_own_gpus_and_sharing_warns_under_gloo(tmp_path):
    found = values(launch_on_accelerator(connects_in_batch_job, 2, tmp_path))
    assert found == [(0, ["2 ranks share the GPU gpu:3"]), (1, [])]


def seeds_one_device(rank, size, store, kind):
    seeded = []
    module = torch.get_device_module(kind)
    module.manual_seed = lambda seed: seeded.append((module.current_device(), seed))
    module.manual_seed_all = lambda seed: seeded.append(("all", seed))
    gossip.rng.seed_torch(5, torch.device(kind))
    gossip.rng.seed_torch(7, torch.device(kind, 2))
    return seeded, module.current_device(), torch.initial_seed()


@emulated_only
def test_seeding_for_dropout_leaves_other_gpus_alone(tmp_path):
    assert values(launch_on_accelerator(seeds_one_device, 1, tmp_path)) == [([(0, 5), (2, 7)], 0, 7)]


def shares(rank, size, store, kind):
    with pytest.raises(ValueError, match="backend=nccl, but ranks 0 and 2 share a GPU"):
        gossip.connect(rank, size, store, "nccl")
    backend = gossip.connect(rank, size, store, "auto").backend
    gossip.disconnect()
    return backend


@emulated_only
def test_processes_that_share_a_gpu_use_gloo(tmp_path):
    assert values(launch_on_accelerator(shares, 3, tmp_path, devices=2)) == ["gloo"] * 3


def sweeps(job, size, store, kind, folder):
    """Job 0 runs all the time. Job 1 runs beside it, and then job 2, which has one process."""
    until(lambda: job == 0 or (folder / f"{job} may start").exists())
    if job == 2:  # by the command
        overrides = (
            f"-m task=quadratic rounds=1 track=off progress=false device={kind} hydra.sweep.dir={folder / 'sweep'}"
        )
        sys.argv[1:] = overrides.split()
        warnings.simplefilter("ignore")
        try:
            train.cli()
        finally:
            (folder / "3 may start").touch()
        assert records.read(folder / "sweep" / "0").complete
        return [gossip.local_device().index]
    with reserve_gpus(kind, 2, folder / "sweep"):
        taken = [device.index for device in devices_of(kind, 2)]
        if job == 0:
            (folder / "1 may start").touch()
            until((folder / "3 may start").exists)
    (folder / f"{job + 1} may start").touch()
    return taken


@emulated_only
def test_sweep_jobs_use_free_gpus(tmp_path):
    assert values(launch_on_accelerator(sweeps, 3, tmp_path, tmp_path)) == [[0, 1], [2, 3], [2]]


class OnFirstGpu:
    def __init__(self, kind):
        self.kind = kind

    def __reduce__(self):
        return functools.partial(torch.zeros, 1, device=f"{self.kind}:0"), ()


def runs_job(rank, size, store, kind, receives_gpu_data):
    os.environ["LOCAL_RANK"] = "1"
    if receives_gpu_data:
        sweep_jobs._receive(parcel.pack(OnFirstGpu(kind))[0], kind)
    data = torch.randn(16, 2), torch.arange(16) % 2
    options = {"n": 2, "rounds": 1, "audit": False, "folder": None, "progress": False}
    return experiments.run(torch.nn.Linear(2, 2), data, data, device=kind, **options).models.device.index


@emulated_only
@pytest.mark.parametrize("receives_gpu_data", [False, True])
def test_a_process_of_a_python_sweep_takes_its_own_gpu(receives_gpu_data, tmp_path):
    assert values(launch_on_accelerator(runs_job, 1, tmp_path, receives_gpu_data, devices=2)) == [1]


def attached_child(*args):
    attach(devices=2)
    launcher._run_child(*args)


def command(folder, overrides):
    """Return the last models of a run, and what it says about its backend."""
    warnings.simplefilter("ignore")
    messages = []
    options = f"task=quadratic n=8 rounds=4 track=off progress=false {overrides}".split()
    models = train.run(config(*options), folder, 1, say=messages.append)
    return models if models is None else models.cpu(), [line for line in messages if line.startswith("backend")]


def launches(rank, size, store, kind, folder):
    multiprocessing.current_process().daemon = False  # it starts processes itself
    launcher._run_child = attached_child
    count = torch.accelerator.device_count()
    for number, (run, placement, backend) in enumerate(
        [
            ("recipe=choco_topk", "launch=blocks", "nccl, as each process has its own GPU"),
            ("clock=asynchronous", "launch=blocks", "nccl"),
            ("overlap=true checkpoint_every=2", "launch=blocks", "nccl"),
            ("", "launch=blocks backend=gloo", "gloo"),
            (
                f"n={count + 1}",
                "launch=workers",
                "gloo, through CPU memory, because not every process has a GPU of its own",
            ),
            ("algorithm=choco compressor=threshold", "launch=blocks", "gloo, through CPU memory, because the length"),
        ]
    ):
        models, (line,) = command(folder / f"{number}", f"{run} {placement} device={kind}")
        assert line.startswith(f"backend: {backend}")
        assert_equal(models, command(folder / f"{number}-cpu", run)[0])
    # Which exchanges take place in these two runs depends on time.
    models, (line,) = command(folder / "kill", f"n=3 faults=kill launch=workers device={kind}")
    assert (line[:13], models[0].isfinite().all(1).tolist()) == ("backend: gloo", [True, False, True])
    _, (line,) = command(folder / "live", f"n=2 clock=live launch=workers device={kind}")
    assert "NCCL cannot continue after a worker fails" in line
    assert records.read(folder / "live").complete
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert doctor.main(["timeout=120"]) == 0
    with pytest.raises(ValueError, match="backend=nccl, but not every process has a GPU of its own"):
        command(folder / "refused", f"launch=blocks backend=nccl device={kind}:1")
    return output.getvalue()


def test_the_command_and_the_doctor_spread_their_processes_over_the_gpus(tmp_path):
    require(nccl_ranks=2)
    (report,) = values(launch_on_accelerator(launches, 1, tmp_path, tmp_path, devices=2))
    for rank in range(2):
        assert re.search(rf"rank {rank}: host .*, device \w+:{rank} .*, backend nccl, interface lo", report)


def at_rank(folder):
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    _, messages = command(folder / "run", f"launch=blocks device={attach()}")
    print(gossip.local_device().index, *messages)


def test_cli_uses_nccl_under_torchrun(tmp_path):
    require(nccl_ranks=2)
    assert under_torchrun(2, tmp_path, at_rank, tmp_path) == [
        "0 backend: nccl, as each process has its own GPU\n",
        "1\n",
    ]


def lacks(rank, size, store, kind, folder):
    for overrides, text in {
        f"device={kind} dtype=float64": "has no float64. Use dtype=float32",
        f"device={kind}:1": f"finds cpu, {kind}, {kind}:0",
        "launch=blocks backend=nccl": "no NCCL for device=cpu",
        "backend=mpi": "not one of auto, nccl, gloo",
    }.items():
        with pytest.raises(ValueError, match=text):
            command(folder, overrides)
    command(folder / "begun", f"device={kind} checkpoint_every=2")
    assert_equal(
        command(folder / "resumed", f"rounds=6 resume={folder / 'begun'}")[0], command(folder / "whole", "rounds=6")[0]
    )


@emulated_only
def test_limited_device_rejects_unsupported_options_and_run_resumes_on_cpu(tmp_path):
    values(launch_on_accelerator(lacks, 1, tmp_path, tmp_path, devices=1, float64=False))
