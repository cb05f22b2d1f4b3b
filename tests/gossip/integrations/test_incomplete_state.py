"""The remains of a killed `save_state` point to the checkpoint before them."""

import pytest

from tests.support import script

PROGRAM = """
import os, sys, torch, gossip, graphs
from accelerate import Accelerator
from gossip.integrations.accelerate import prepare

os.chdir(sys.argv[1])
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(1, 1)
prepare(accelerator, model, torch.optim.SGD(model.parameters()), gossip.DPSGD(), graphs.ring)
accelerator.save_state("step-1")
accelerator.load_state("step-1")
os.mkdir("step-2")
accelerator.load_state("step-2")
"""


@pytest.mark.integration
def test_loading_an_incomplete_folder_names_the_whole_one(tmp_path):
    pytest.importorskip("accelerate")
    code, output = script(PROGRAM, tmp_path, str(tmp_path))
    assert code != 0
    assert "step-1 is not a whole" not in output
    assert "step-2 is not a whole" in output
    assert "resume from step-1." in output
