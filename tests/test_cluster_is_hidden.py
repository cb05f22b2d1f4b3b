"""The suite does not see the cluster that it runs on."""

import os
import shutil

from tests.support.cluster import hide_cluster


def test_hide_cluster_removes_only_cluster_commands_and_variables(tmp_path):
    for name in ("srun", "make"):
        (tmp_path / name).touch(mode=0o755)
    environment = {"PATH": str(tmp_path), "SLURM_NTASKS": "4", "PMI_RANK": "0", "MASTER_ADDR": "node1", "HOME": "/"}
    hide_cluster(environment)
    assert set(environment) == {"PATH", "HOME"}
    assert shutil.which("srun", path=environment["PATH"]) is None
    assert os.path.samefile(shutil.which("make", path=environment["PATH"]), tmp_path / "make")
