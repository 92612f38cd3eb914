"""Finds the environment with torch's CUDA build, and compiles the hollow library against its headers."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.standin.cache import cached

SOURCES = sorted(Path(__file__).with_name("library").iterdir())
ENVIRONMENT = Path(os.environ.get("CUDA_VENV") or Path(sys.prefix, "cuda"))
"""The environment that ``make cuda`` builds, unless ``CUDA_VENV`` names one with another build of torch."""
_FIND_TORCH = "from importlib.util import find_spec; print(find_spec('torch').origin, end='')"


def python() -> str:
    """Return the interpreter that has torch's CUDA build, or skip the test if there is none."""
    if not (ENVIRONMENT / ".installed").exists():
        pytest.skip("needs torch's CUDA build: run 'make cuda'")
    return str(ENVIRONMENT / "bin/python")


@functools.cache
def library() -> Path:
    """Build the library if needed, and return the directory that has it under the names of the driver's libraries."""
    packages = Path(subprocess.check_output([python(), "-c", _FIND_TORCH], text=True)).parents[1]
    versions = " ".join(sorted(path.name for path in packages.glob("nvidia_*.dist-info")))
    return cached("hollow-library", versions, SOURCES, functools.partial(_compile, packages))


def _compile(packages: Path, directory: Path) -> None:
    command = [os.environ.get("CXX", "g++"), "-std=c++20", "-O1", "-shared", "-fPIC"]
    command += [f"-isystem{headers}" for headers in packages.glob("nvidia/*/include")]
    # NVIDIA's packages lack the headers in crt/, which Triton brings.
    command += [f"-idirafter{packages}/triton/backends/nvidia/include", "-Wl,-soname,libcuda.so.1"]
    command += [str(source) for source in SOURCES if source.suffix == ".cpp"]
    subprocess.run([*command, "-o", directory / "libcuda.so.1"], check=True)
    (directory / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
