"""Writes records with known values for `compare`, and reads its tables and pages."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from experiments.record import writing
from tests.support import PATIENCE

ACCURACY = "eval/average/accuracy"
# A run ends at 0.8 + gain + seed/100. The winner of the hardest column is worse than every cell of the easiest.
GAINS = {
    "DPSGD": {1: 0.15, 0.1: 0.05, 0.01: -0.3},
    "Tracking": {1: 0.12, 0.1: 0.1, 0.01: -0.1},
    "Diffusion": {1: 0.1, 0.1: 0.0, 0.01: -0.2},
}
# The seeds move every setting by far more than the settings differ: only paired intervals tell them apart.
LEADER = [0.70, 0.90, 0.80, 0.75, 0.85]
BEHIND = [0.69, 0.889, 0.79, 0.741, 0.84]
RATE = "optimizer.lr"


def config(seed=0, algorithm="DPSGD", topology="ring", **more) -> dict:
    settings = {"_target_": f"gossip.{algorithm}", "optimizer": {"lr": 0.1}, **more}
    graph = {"_target_": f"graphs.{topology}", "n": 16}
    return {"n": 16, "seed": seed, "algorithm": settings, "topology": graph, "task": {"seed": seed}, "track": "off"}


def write(
    folder: Path, setting: dict, rounds: int = 50, stop: int | None = None, gain=0.0, cost=1e6, choices=None, **odd
) -> Path:
    """A run whose accuracy climbs with the round to 0.8 + gain + seed/100, and which sends `cost` bits a round."""
    record = writing.Writer(folder, writing.make_header(setting, choices=choices or {}), planned=rounds)
    for k in range(0, (stop or rounds) + 1, 10):
        reached = (0.8 + gain + setting["seed"] / 100) * k / rounds
        row = {"round": k, "bits": cost * k, "megabytes": cost * k / 8e6, "seconds": k * (1 + setting["seed"])}
        row |= {
            "eval/average/accuracy": reached,
            "eval/mean/accuracy": reached * 0.9,
            "eval/worst/accuracy": reached / 2,
        }
        record.log(row | {"eval/average/loss": 2 - reached, "consensus/distance": 0.0 if k == 0 else 10 / k**3} | odd)
    if stop is None:
        record.finish()
    return folder


def setting(seed=0, algorithm="DPSGD", alpha=1, topology="ring", n=16, **options) -> dict:
    """A config that repeats its parts as the command's does."""
    made = config(seed, algorithm, topology, **options)
    graph, partition = made["topology"] | {"n": n}, {"_target_": "data.dirichlet", "alpha": alpha}
    if alpha is None:
        partition = {"_target_": "data.iid"}
    parts = {"topology": graph, "weights": graph, "schedule": {"_target_": "graphs.as_schedule", "mixing": graph}}
    return made | parts | {"n": n, "partition": partition, "task": {"seed": seed, "n": n, "partition": partition}}


def write_cell(folder, gain=0.0, seeds=(0, 1, 2), **options):
    for seed in seeds:
        write(folder / str(len(list(folder.glob("*")))), setting(seed, **options), gain=gain)


def write_skews(folder, without=()):
    for algorithm, gains in GAINS.items():
        for alpha, gain in gains.items():
            if (algorithm, alpha) not in without:
                write_cell(folder, gain, algorithm=algorithm, alpha=alpha)
    return folder


def read_cells(result) -> list[list[str]]:
    """The lines of the text table, without its rules."""
    return [re.split(r"\s{2,}", line.strip()) for line in result.table().splitlines() if "─" not in line]


def read_data(made: str) -> dict:
    (text,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', made)
    return json.loads(text)


def write_runs(root, name, finals, *, megabytes=1.0, first_seed=0, every=10, change=None, status="diverged"):
    """For each final accuracy a run that climbs to it in 100 rounds; for None one that stops halfway, at 0.99."""
    for seed, final in enumerate(finals, first_seed):
        setting = config(seed, name) | (change(seed) if change else {})
        record = writing.Writer(root / name / str(seed), writing.make_header(setting), planned=100)
        for k in range(0, 51 if final is None else 101, every):
            accuracy = 0.99 * k / 50 if final is None else final * k / 100
            record.log({"round": k, "megabytes": megabytes * k / 100, ACCURACY: accuracy})
        record.finish(status if final is None else "done")


def write_method(folder, name, price=1.0, rounds=100, every=10, lead=0.0, metrics=None, spread=0.0, **config):
    """Write three seeds whose accuracy is `lead` plus a thousandth of the megabytes, which grow by `price` in each round.

    The seeds move each metric by −`spread`, 0 and `spread`.
    """
    for seed in range(3):
        header = writing.make_header(setting(seed, name) | config, choices={})
        record = writing.Writer(folder / str(len(list(folder.glob("*")))), header, planned=rounds)
        for k in range(0, rounds + 1, every):
            values = {ACCURACY: lead + price * k / 1000} | (metrics(k) if metrics else {})
            values = {key: value + spread * (seed - 1) for key, value in values.items()} if spread else values
            record.log({"round": k, "megabytes": price * k} | values)
        record.finish("done")


def write_run(folder, config, accuracies, **fields):
    """Write a run that is evaluated every ten rounds, and that sends one megabyte per round."""
    header = writing.make_header(config, choices={}) | fields
    record = writing.Writer(folder / str(len(list(folder.glob("*")))), header, planned=10 * (len(accuracies) - 1))
    for index, accuracy in enumerate(accuracies):
        record.log({"round": 10 * index, "megabytes": 10.0 * index, ACCURACY: accuracy})
    record.finish()


def rise(slope):
    """Accuracies that grow by `slope` per round, for 50 rounds."""
    return [slope * rounds for rounds in range(0, 51, 10)]


def tuned(lr, **options):
    config = setting(**options)
    config["algorithm"]["optimizer"]["lr"] = lr
    return config | {"optimizer": {"lr": lr}}


def write_point(folder, lr, *seeds, validation=None, diverged=(), more=None, **options):
    """Write a run for each of `seeds`, which is its final accuracy, or its accuracies at the rounds 10, 20, …."""
    for seed, values in enumerate(seeds):
        values = [0.0, *(values if isinstance(values, list) else [values])]
        header = writing.make_header(tuned(lr, seed=seed, **options) | (more or {}), choices={})
        record = writing.Writer(folder / str(len(list(folder.glob("*")))), header, planned=10 * (len(values) - 1))
        for index, value in enumerate(values):
            row = {"round": 10 * index, "megabytes": index * lr**2, ACCURACY: value, "eval/average/loss": 1 - value}
            record.log(row | ({"eval/average/val_accuracy": validation} if validation else {}))
        record.finish("diverged" if seed in diverged else "done")


def open_in_browser(made: str, tmp_path) -> str:
    """The document after its scripts have run."""
    # On Ubuntu 24.04, AppArmor allows the sandbox of Chrome, but not that of a downloaded Chromium.
    browser = shutil.which("google-chrome") or shutil.which("chromium")
    if browser is None:
        pytest.skip("needs google-chrome or chromium on PATH")
    file = tmp_path / "page.html"
    file.write_text(made, encoding="utf-8")
    flags = ["--headless", "--no-first-run", "--dump-dom", f"--user-data-dir={tmp_path / 'profile'}"]
    flags += [f"--disable-{part}" for part in ("gpu", "quic", "background-networking", "component-update", "sync")]
    if hasattr(os, "geteuid") and os.geteuid() == 0:
        flags.append("--no-sandbox")
    return subprocess.check_output([browser, *flags, file.as_uri()], encoding="utf-8", timeout=PATIENCE)
