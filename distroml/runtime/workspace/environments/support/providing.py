"""Prepares the folder that makes the node's DistroML importable from another interpreter's ``PYTHONPATH``."""

from __future__ import annotations

import marshal
import platform
import sys
from collections.abc import Sequence
from functools import partial
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

import distroml
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import TransientError, UnmetRequirement
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.interpreters import Interpreter
from distroml.runtime.workspace.environments.support import requirements, sitecustomize

OLDEST_PYTHON: Final = (3, 11)
_OUR_PACKAGE: Final = Path(distroml.__file__).parent
_MARSHAL_VERSION: Final = 2
"""A marshal format version that every Python 3 can read."""
_MANYLINUX: Final = (28, 17)
"""The minor versions of glibc that wheels are commonly built for."""
_FOR_THE_JOBS_PACKAGES: Final = ("CONSTRAINT", "REQUIRE_HASHES", "REQUIRE_VIRTUALENV", "NO_DEPS")
"""The job's pip and uv settings that are ignored when installing DistroML's own requirements."""


def provide(python: Interpreter, builder: Builder) -> str:
    """Return a folder that makes DistroML importable when it is first on an interpreter's ``PYTHONPATH``.

    A script may not need it, so for scripts a failure is only logged, and the result is empty.

    Raises:
        UnmetRequirement: DistroML cannot be provided, and the job is an adapter.
    """
    try:
        return _provide(python, builder)
    except (
        UnmetRequirement,
        OSError,
        ValueError,
    ) as error:  # ValueError: a package has malformed metadata
        if builder.plan.spec.script is None:
            raise
        why = error if isinstance(error, UnmetRequirement) else f"did not get DistroML: {error}"
        say(f"environment: {python.path} {why}. A plain script runs all the same")
        return ""


def _provide(python: Interpreter, builder: Builder) -> str:
    if python.version < OLDEST_PYTHON:
        raise UnmetRequirement(
            f"is Python {python.release}. Choose 3.11 or later for adapters, in_place and 'import distroml'"
        )
    modules: dict[str, str] = {}
    missing = []
    for needed in requirements.needed_by(builder.plan.spec):
        if version := python.packages.get(needed.name):
            if not needed.specifier.contains(version, prereleases=True):
                say(
                    f"environment: the job keeps its {needed.name} {version}; if DistroML fails with it, allow {needed}"
                )
        elif borrowed := requirements.borrow(needed.name, python):
            modules |= borrowed
        else:
            missing.append(needed)
    if missing:
        modules |= _installed(missing, python, builder)
    table = (python.abi, {"distroml": str(_OUR_PACKAGE.parent)}, modules)
    source = Path(sitecustomize.__file__).read_bytes()
    folder = builder.folder_for(table, source, section="support")

    def write(_: Installer) -> None:
        (folder / sitecustomize.TABLE).write_bytes(marshal.dumps(table, _MARSHAL_VERSION))
        (folder / "sitecustomize.py").write_bytes(source)

    builder.build(folder, f"DistroML for Python {python.release}", write)
    return str(folder)


def _installed(
    missing: Sequence[Requirement], python: Interpreter, builder: Builder
) -> dict[str, str]:
    """Install packages into a folder of the cache, and return that folder for each of their modules."""
    ranges = list(map(str, missing))
    present = filter(None, (requirements.on_node(requirement.name) for requirement in missing))
    pins = [f"{package.name}=={package.version}" for package in present]
    folder = builder.folder_for(python.abi, python.glibc, ranges, pins, section="requirements")
    what = f"what DistroML needs in Python {python.release}"
    make = partial(_install, ranges, pins, python)
    if builder.plan.spec.script is None:
        builder.build(folder, what, make)
    elif not builder.try_to_build(folder, what, make):
        return {}
    modules: dict[str, str] = {}
    for package in distributions(path=[str(folder / "site-packages")]):
        modules |= requirements.modules_of(package)
    return modules


def _install(ranges: list[str], pins: list[str], python: Interpreter, installer: Installer) -> None:
    """Install the requirements in ``ranges``, at the node's versions (``pins``) if possible, else at any allowed ones."""
    for name in _FOR_THE_JOBS_PACKAGES:
        installer.variables.pop(f"PIP_{name}", None)
        installer.variables.pop(f"UV_{name}", None)
    options = ["--target", "../site-packages", "--only-binary", ":all:", *ranges]
    if python.is_in_container:
        options += _platform_options(python, for_uv=installer.uv is not None)
    runner = sys.executable if python.is_in_container else python.path
    try:
        try:
            installer.install(runner, *options, "-c", installer.write_list("pins.txt", pins))
        except TransientError:
            raise
        except UnmetRequirement:
            installer.install(runner, *options)
    except UnmetRequirement as error:
        names = ", ".join(Requirement(requirement).name for requirement in ranges)
        raise type(error)(f"{error}. Or add {names} to the job's packages, for DistroML") from None


def _platform_options(python: Interpreter, *, for_uv: bool) -> list[str]:
    """Return the installer options that target an interpreter which the installer cannot run."""
    machine, glibc = platform.machine(), int(python.glibc.split(".")[1]) if python.glibc else 0
    systems = [f"manylinux_2_{minor}" for minor in _MANYLINUX if minor <= glibc]
    options = [f"--python-version={python.release}"]
    if for_uv:
        system = systems[0] if systems else "unknown-linux-musl"
        return [*options, f"--python-platform={machine}-{system}"]
    return [*options, *(f"--platform={tag}_{machine}" for tag in systems or ["musllinux_1_2"])]
