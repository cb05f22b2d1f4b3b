"""The doctor describes each rank, and notices a rank that computes something else."""

import os

import pytest
import torch

from experiments import doctor
from tests.support import PATIENCE, under_torchrun


def examined(broken):
    if broken and os.environ["RANK"] == "1":
        doctor.SGD = lambda params: torch.optim.SGD(params, lr=0.1, maximize=True)
    print("exit code", doctor.main(["device=cpu", f"timeout={PATIENCE:g}"]))


@pytest.mark.integration
def test_a_healthy_cluster_passes(tmp_path):
    first, *others = under_torchrun(3, tmp_path, examined, False)
    assert f"torch {torch.__version__}" in first
    assert first.count("device cpu, backend gloo, interface lo (127.0.0.1)") == 3
    assert first.count(": ok,") == len(doctor.CHECKS)
    assert first.endswith("All checks passed.\nexit code 0\n")
    assert others == ["exit code 0\n"] * 2


@pytest.mark.integration
def test_doctor_fails_at_every_rank_if_one_deviates_from_the_simulation(tmp_path):
    first, second = under_torchrun(2, tmp_path, examined, True)
    assert "D-PSGD: FAILED at ranks [0, 1]" in first
    assert second == "exit code 1\n"


@pytest.mark.parametrize("word", ["gpus=2", "backend=mpi", "processes=1000", "timeout=soon", "device=nowhere"])
def test_doctor_error_names_the_invalid_value(word, capsys):
    assert doctor.main([word]) == 1
    assert word.partition("=")[2] in capsys.readouterr().err


def test_doctor_refuses_nccl_in_one_line(capfd):
    assert doctor.main(["device=cpu", "backend=nccl"]) == 1
    (line,) = capfd.readouterr().err.splitlines()
    assert "backend=nccl, but rank 0 has no GPU" in line
