"""What the runs of the README and the tutorials must reach."""

from experiments.record import records

LEAST = {"eval/average/accuracy": 0.9, "eval/mean/accuracy": 0.8}


def check_records(folder):
    """Check that all runs under a folder are complete and accurate enough, and return their number."""
    runs = [records.read(path) for path in records.find(folder)]
    for run in runs:
        assert run.complete, run.status
        if "eval/average/accuracy" not in run.rows[-1]:  # a `gossip.Problem`
            first, *_, last = (row["eval/average/gradient_norm"] for row in run.rows)
            # Their noise remains at a constant rate.
            has_minibatches = run.header["setup"]["task"]["_size"] or run.config["task"].get("draw")
            assert last < (0.05 * first if has_minibatches else 1e-4), run.status.get("overrides")
            continue
        reached = {key: run.rows[-1][key] for key in LEAST}
        assert all(reached[key] >= LEAST[key] for key in LEAST), (run.status.get("overrides"), reached)
    return len(runs)
