"""What studies have in common: tuning on a seed of its own, and going on after an interruption."""

from experiments.studies import SEEDS, TUNING, tuned


class Ended(dict):
    """What `tuned` asks of a result."""

    status = "done"


def test_tuned_caches_trials_and_reruns_only_unfinished_seeds(tmp_path):
    ran = []

    def run(lr, seed, folder):
        ran.append((lr, seed))
        if folder is not None:
            folder.mkdir()
            (folder / "run.json").write_text('{"status": "done"}')
        return Ended({"eval/average/loss": abs(lr - 1)})

    tuned(tmp_path, run, "eval/average/loss", lr=0.25)
    assert ran[-3:] == [(1.0, seed) for seed in SEEDS]
    assert {seed for _, seed in ran[:-3]} == {TUNING}
    ran.clear()
    (tmp_path / "1" / "run.json").write_text('{"status": "running"}')
    tuned(tmp_path, run, "eval/average/loss", lr=0.25)
    assert ran == [(1.0, 1)]
