"""Builds and finds the environments with other versions of Python, torch and the frameworks.

``python -m tests.stacks.environments NAME...`` builds them, as ``make stacks`` does. DistroML is not installed in them: a process
gets the checkout through ``Stack.variables``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
HOME = Path(sys.prefix, "stacks")
FROM_CONDA = ("numpy", "torch")
FRAMEWORKS = ("accelerate", "datasets", "lightning", "peft", "torchdata", "transformers", "trl")
TEST_TOOLS = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")
FOR_TESTS_OF_FLOORS = ("flask", "flask-cors", "jsonschema-rs", "moto", "py-partiql-parser")
FLOOR_EXTRAS = ("data", "digits", "huggingface", "oidc", "postgres", "s3", "tls", "tracing")


def floors(*extras: str) -> dict[str, str]:
    """Return the lowest version of each package that DistroML accepts with these extras."""
    groups = [PROJECT["dependencies"], *(PROJECT["optional-dependencies"][one] for one in extras)]
    return {
        requirement.name: bound.version
        for group in groups
        for requirement in map(Requirement, group)
        for bound in requirement.specifier
        if bound.operator in (">=", "==")
    }


def pins(*names: str) -> dict[str, str]:
    """Return the versions that constraints.txt gives these packages."""
    lines = (ROOT / "constraints.txt").read_text().lower().replace("_", "-").splitlines()
    pinned = dict(line.partition(";")[0].split("==") for line in lines if "==" in line)
    return {name: pinned[name] for name in names}


def create_with_conda(prefix: Path, *packages: str) -> None:
    """Create an environment that has pip and these packages of conda-forge."""
    create = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--prefix", prefix]
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, *channel, *packages, "pip"], check=True)


@dataclass(frozen=True)
class Stack:
    """Python and torch from conda-forge, whose builds are small, with packages from PyPI on top."""

    name: str
    conda: tuple[str, ...]
    packages: dict[str, str]

    @property
    def prefix(self) -> Path:
        return HOME / self.name

    def python(self) -> str:
        """Return the interpreter, or skip the test if the environment has not been built."""
        if not self._stamp.exists():
            pytest.skip(f"needs the stack {self.name}: run 'make stacks', with micromamba on PATH")
        return str(self.prefix / "bin/python")

    def variables(self) -> dict[str, str]:
        """Return the variables that activate the environment and add this checkout to it."""
        path = os.pathsep.join([str(Path(self.python()).parent), os.environ["PATH"]])
        return {"PATH": path, "PYTHONPATH": str(ROOT)}

    def build(self) -> None:
        """Build the environment, unless it was built from the same lists."""
        wanted = [f"{name}=={at}" for name, at in self.packages.items() if name not in FROM_CONDA]
        recipe = "\n".join([*self.conda, *wanted])
        if self._stamp.exists() and self._stamp.read_text() == recipe:
            return
        print(f"Installing {' '.join(self.conda)} for tests into {self.prefix} ...", flush=True)
        self._stamp.unlink(missing_ok=True)
        shutil.rmtree(self.prefix, ignore_errors=True)
        create_with_conda(self.prefix, *self.conda)
        install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", self.prefix]
        subprocess.run([*install, *wanted], check=True)
        self._stamp.write_text(recipe)

    @property
    def _stamp(self) -> Path:
        return self.prefix / ".recipe"


OLDEST = Stack(
    "oldest",
    (
        "python=3.11",
        "pytorch=2.8.0=cpu_generic*",
        "torchvision=0.23.0=cpu*",
        f"numpy={floors()['numpy']}",
    ),
    floors(*FLOOR_EXTRAS)
    | pins(*TEST_TOOLS, *FOR_TESTS_OF_FLOORS, "torchdata")
    | {"datasets": "3.6.0", "lightning": "2.5.6", "trl": "0.26.2"}
    | {"pytest": "9.0.2"}  # later ones need a newer packaging
    | {"tokenizers": "0.22.0"},  # the oldest that Transformers 4.57 accepts
)
NEWEST = Stack(
    "newest",
    ("python=3.13", "pytorch=2.14.1=cpu*", "numpy"),
    pins(*floors("data", "digits"), *FRAMEWORKS, *TEST_TOOLS),
)
NEWEST_PYTHON = Stack(
    "newest-python",
    ("python=3.14", "pytorch=2.10.0=cpu_generic*", "numpy"),
    NEWEST.packages,
)
STACKS = {one.name: one for one in (OLDEST, NEWEST, NEWEST_PYTHON)}

if __name__ == "__main__":
    if shutil.which("micromamba"):
        for name in sys.argv[1:] or STACKS:
            STACKS[name].build()
    else:
        print("There is no micromamba: the tests on other stacks cannot run.", file=sys.stderr)
