"""Users build from source with the newest setuptools, so whatever it deprecates will one day stop their installation."""

import os
import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest

from tests.support import PATIENCE
from tests.support.guides import ROOT

pytestmark = pytest.mark.integration
BUILD = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    """A folder with the build's requirements, in the versions that pip would fetch for a user."""
    folder = tmp_path_factory.mktemp("backend")
    command = [sys.executable, "-m", "pip", "install", "--no-compile", "--target", folder, *BUILD["requires"]]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert ran.returncode == 0, f"This test needs a package index.\n{ran.stderr}"
    return folder


@pytest.fixture
def source(tmp_path):
    """A copy, because a build leaves files in its source."""
    for package in ("experiments", "gossip", "graphs"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def build_wheel(source, backend):
    """Every warning is an error, as setuptools' own deprecations are no DeprecationWarning. -S hides the installed packages."""
    program = f"import {BUILD['build-backend']} as backend; backend.build_wheel('dist')"
    command = [sys.executable, "-S", "-W", "error", "-c", program]
    env = os.environ | {"PYTHONPATH": str(backend)}
    return subprocess.run(command, cwd=source, env=env, capture_output=True, text=True, timeout=PATIENCE)


def test_the_wheel_builds_without_a_warning_and_has_the_licence(source, backend):
    ran = build_wheel(source, backend)
    assert ran.returncode == 0, ran.stderr
    assert "deprecat" not in ran.stderr.lower()
    (wheel,) = (source / "dist").glob("*.whl")
    (info,) = (folder for folder in zipfile.Path(wheel).iterdir() if folder.name.endswith(".dist-info"))
    assert "License-Expression: MIT" in (info / "METADATA").read_text(encoding="utf-8")
    assert (info / "licenses" / "LICENSE").exists()


def test_check_detects_a_licence_table(source, backend):
    file = source / "pyproject.toml"
    spdx = 'license = "MIT"\nlicense-files = ["LICENSE"]'
    file.write_text(file.read_text().replace(spdx, 'license = { file = "LICENSE" }'))
    ran = build_wheel(source, backend)
    assert ran.returncode != 0
    assert "project.license" in ran.stderr
