"""The image is built once for all of these tests."""

import shutil

import pytest

from tests.deployments.containers.building import build, build_base, require_cpu_torch
from tests.deployments.containers.podman import own_podman
from tests.deployments.tools import ROOT


@pytest.fixture(scope="package")
def checkout(tmp_path_factory):
    """A copy of the sources that tests may change."""
    copy = tmp_path_factory.mktemp("checkout")
    for name in ("deploy", "distroml", "wheels"):
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in (".dockerignore", "LICENSE", "README.md", "constraints.txt", "pyproject.toml"):
        shutil.copy(ROOT / name, copy)
    return copy


@pytest.fixture(scope="package")
def podman(tmp_path_factory, checkout):
    """A Podman that has the image ``distroml``."""
    directory = tmp_path_factory.mktemp("podman")
    try:
        with own_podman(directory) as podman:
            require_cpu_torch()
            build_base(podman)
            build(podman, checkout, "distroml")
            yield podman
    finally:
        shutil.rmtree(directory, ignore_errors=True)  # gigabytes, which pytest would keep
