"""A checkpoint of each framework in the middle of a run, with a message in flight, and the model at which that run ends.

To store those of a release, copy today's `tests` into a checkout of it, and run there:

    python -m tests.releases.checkpoints.frameworks PATH/TO/frameworks-VERSION.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import torch

import gossip
import graphs
from tests.gossip.integrations import callbacks
from tests.gossip.integrations import reference as ref
from tests.releases.checkpoints.archive import extract
from tests.support import under_torchrun

METHOD = gossip.Choco(compressor=gossip.TopK(0.3), gamma=0.3), graphs.path, {"overlap": True}
ARCHIVES = sorted(Path(__file__).parent.glob("frameworks-*.tar.xz"))


def trained(framework, folder, resume=None):
    habit = callbacks.Habit(callbacks.Net())
    callbacks.FRAMEWORKS[framework][0](callbacks.Run(habit, folder, METHOD, resume=resume))
    return habit


def check(framework, folder):
    """At each rank: every stored checkpoint continues to the stored end. The framework's tests call it in their processes."""
    assert ARCHIVES
    for archive in ARCHIVES:
        stored = extract(archive, folder / f"{archive.name}-{ref.rank()}") / framework
        resumed = trained(framework, folder / "resumed", stored / callbacks.FRAMEWORKS[framework][1])
        assert len(resumed.steps) == (callbacks.EPOCHS - 1) * callbacks.STEPS
        torch.testing.assert_close(callbacks.flat(resumed.model), torch.load(stored / "end"), rtol=1e-9, atol=1e-10)


def _store_all(folder):
    ref.prepare_process()
    for framework in callbacks.FRAMEWORKS:
        end = callbacks.flat(trained(framework, folder / framework).model)
        if ref.rank() == 0:
            torch.save(end, folder / framework / "end")


def main(archive):
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(archive, "w:xz") as tar:
        under_torchrun(ref.SIZE, Path(scratch), _store_all, Path(scratch), timeout=900)
        for framework, (_, first) in callbacks.FRAMEWORKS.items():
            checkpoint = Path(scratch, framework, first)
            for file in (checkpoint.with_name("end"), checkpoint, *sorted(checkpoint.glob("*"))):
                if file.is_file() and file.name != "training_args.bin":  # a pickle, which a resume does not read
                    tar.add(file, file.relative_to(scratch))


if __name__ == "__main__":
    from tests.releases.checkpoints import frameworks  # the ranks import their function by this name

    frameworks.main(sys.argv[1])
