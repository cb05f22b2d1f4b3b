"""The identities that a release gives to all stored runs and configs. `snapshot.py` stores them, and so does this file alone:

PYTHONPATH=. python PATH/TO/identities.py PATH/TO/snapshots/VERSION
"""

import json
import sys
import tarfile
import tempfile
from dataclasses import replace
from pathlib import Path

from experiments.record import records
from experiments.record.provenance.identity import compute_identity, read_origin

FILE = "identities.json"
ROOT = Path(__file__).parent


def list_runs():
    """Yield a name and the record of each stored run. Each config of a snapshot takes the place of its sweep's."""
    for file in sorted(ROOT.glob("snapshots/*/configs.json")):
        run = records.read(file.parent / "sweep" / "0")
        yield file.parent.name, run
        for number, config in enumerate(json.loads(file.read_text()).values()):
            yield f"{file.parent.name}/{number}", replace(run, header=run.header | {"config": config, "choices": {}})
    for archive in sorted(ROOT.glob("former_*/*.tar.xz")):
        with tempfile.TemporaryDirectory() as scratch, tarfile.open(archive) as tar:
            tar.extractall(scratch, filter="data")
            for folder in sorted(records.find(Path(scratch))):
                yield f"{archive.name}/{folder.relative_to(scratch)}", records.read(folder)


def compute():
    """Return name → the identity of the run, and that of its setting, which names its group in W&B."""
    return {
        name: [
            compute_identity(run.config, read_origin(run.header), size=6),
            compute_identity(run.effective, read_origin(run.header), seeds=False, size=6),
        ]
        for name, run in list_runs()
    }


def write(folder):
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(pair)}" for name, pair in compute().items())
    (folder / FILE).write_text(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
