"""The file of trials survives a search that was ended while it wrote."""

from experiments.studies import remembered
from experiments.tuning.trials import read_trials


def test_truncated_line_does_not_corrupt_other_trials(tmp_path):
    path = tmp_path / "trials.jsonl"
    path.write_text('["a", 1]\n["b", 2')
    assert [remembered(path, name, lambda: 3) for name in "ab"] == [1, 3]
    assert read_trials(path) == {"a": 1, "b": 3}
