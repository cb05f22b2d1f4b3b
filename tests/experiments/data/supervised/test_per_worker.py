"""The file of task=python takes no data set for each worker, and the error shows how to keep that split."""

import re

import pytest
from hydra.utils import instantiate

from experiments.config.options import make_config
from experiments.data.tasks import own


@pytest.mark.parametrize("n", [2, 3])
def test_the_suggested_lines_and_options_keep_the_split(n, tmp_path):
    source = f"""import torch
x, y = torch.linspace(-1, 1, 120).view(30, 4), torch.arange(30) % 2
train = [torch.utils.data.TensorDataset(x[: 4 + i], y[: 4 + i]) for i in range({n})]
test, model = (x, y), torch.nn.Linear(4, 2)
"""
    (tmp_path / "sets.py").write_text(source)
    with pytest.raises(ValueError, match="a data set for each worker") as caught:
        own.python(tmp_path / "sets.py", n=n)
    *lines, options = re.search(r"define (.*) and then (.*)\. Run with (.*)\.$", str(caught.value)).groups()
    (tmp_path / "joined.py").write_text(source + "\n".join(lines))
    task = instantiate(make_config(["task=python", f"task.path={tmp_path / 'joined.py'}", *options.split()])["task"])
    assert task.partition.sizes.tolist() == [4, 5, 6][:n]
