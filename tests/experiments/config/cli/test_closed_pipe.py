"""The help ends quietly if its reader has stopped, as in `gossip-sgd train --help | head`."""

import os
import subprocess
import sys

import pytest

from tests.support import PATIENCE


@pytest.mark.integration
def test_help_exits_without_error_if_its_pipe_is_closed():
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-m", "experiments.train", "--help"]
        process = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, text=True, timeout=PATIENCE, check=False)
    assert (process.returncode, process.stderr) == (0, "")
