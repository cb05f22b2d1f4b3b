"""A sweep's loader gives every job the config that Hydra's own would, and composes each choice of files once."""

import subprocess
import sys

import pytest
from hydra import initialize_config_dir
from hydra.core.global_hydra import GlobalHydra
from hydra.errors import ConfigCompositionException
from hydra.types import RunMode
from omegaconf import OmegaConf, open_dict

from experiments.config.composing import Composer
from experiments.train import CONF
from tests.support import PATIENCE


@pytest.fixture(scope="module")
def loaders():
    with initialize_config_dir(str(CONF), version_base="1.3"):
        theirs = GlobalHydra.instance().config_loader()
        yield theirs, Composer(theirs), theirs.load_configuration("train", ["hydra.sweep.dir=x"], RunMode.MULTIRUN)


@pytest.mark.parametrize(
    "words",
    [
        ["task=quadratic", "seed=3", "n=8", "track=off"],
        ["seed=4", "recipe=choco_sign", "task.model.hidden=[3,4]"],
        ["compressor=topk", "++compressor.ratio=0.2", "+algorithm.foo=1", "optimizer={lr:3}"],
    ],
)
def test_a_job_has_the_config_that_hydra_composes(loaders, words):
    theirs, ours, master = loaders
    expected = theirs.load_sweep_config(master, words)
    with open_dict(expected.hydra):
        del expected.hydra["help"], expected.hydra["hydra_help"]
    for _ in range(2):  # composed, and from the copy
        assert OmegaConf.to_yaml(ours.load_sweep_config(master, words)) == OmegaConf.to_yaml(expected)


def test_values_need_no_composing(loaders, monkeypatch):
    theirs, ours, master = loaders
    ours.load_sweep_config(master, ["algorithm=sgp", "seed=0"])
    monkeypatch.setattr(ours, "load_configuration", lambda **_: pytest.fail("composed again"))
    assert ours.load_sweep_config(master, ["seed=1", "algorithm=sgp"]).seed == 1
    with pytest.raises(ConfigCompositionException):
        ours.load_sweep_config(master, ["algorithm=sgp", "sed=1"])


@pytest.mark.integration
def test_the_words_of_the_command_are_read_without_torch():
    program = "import sys, experiments.train; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], timeout=PATIENCE).returncode == 0


@pytest.mark.integration
def test_the_list_sweeper_works_if_it_is_imported_before_hydra_looks_for_plugins():
    program = (
        "from experiments.config.composing import ListSweeper\n"
        "ListSweeper.run_next([('n=4',), ('n=8', 'seed=1')])\n"
        "assert ListSweeper(max_batch_size=1).split_arguments([], 1) == [[['n=4']], [['n=8', 'seed=1']]]"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=PATIENCE).returncode == 0
