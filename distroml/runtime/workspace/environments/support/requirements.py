"""Lists the packages that DistroML needs in a job's process, and finds those reusable from the node's installation."""

from __future__ import annotations

import re
import sysconfig
from importlib.metadata import Distribution, distributions
from typing import Final

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from distroml.runtime.workspace.environments.interpreters import Interpreter
from distroml.spec import JobSpec

OF_WORKERS: Final = (
    "aiohttp",
    "blake3",
    "cloudpickle",
    "msgspec",
    "numpy",
    "packaging",
    "pathspec",
    "pyyaml",
    "safetensors",
    "yarl",
    "zstandard",
)
LENT_AT: Final = "/.distroml"
"""The prefix under which containers mount the node's package folders, so they do not hide the image's."""
_OF_STORES: Final = {"s3": "aiobotocore", "gs": "gcsfs", "az": "adlfs"}


def needed_by(spec: JobSpec) -> list[Requirement]:
    """List the requirements of a job's processes, with the versions that DistroML declares for them."""
    names = [*OF_WORKERS, *_for_stores(spec)]
    ours = on_node("distroml")
    ranges = {
        requirement.name: requirement.specifier
        for requirement in map(Requirement, (ours and ours.requires) or ())
    }
    return [Requirement(f"{name}{ranges.get(name, '')}") for name in names]


def on_node(name: str) -> Distribution | None:
    """Return the distribution with this name that is installed on the node, or None."""
    return next(iter(distributions(name=name)), None)


def borrow(name: str, python: Interpreter) -> dict[str, str]:
    """Map the modules of a node package and its dependencies to their folders, for reuse by ``python``.

    Returns an empty dict if any of the packages is missing or incompatible with that interpreter.
    """
    markers = {
        "python_version": python.release.rpartition(".")[0],
        "python_full_version": python.release,
        "extra": "",
    }
    folders: dict[str, str] = {}
    wanted = [name]
    for package_name in wanted:
        package = on_node(package_name)
        if package is None or not _runs_in(package, python):
            return {}
        folders |= modules_of(package)
        for required in map(Requirement, package.requires or ()):
            other = canonicalize_name(required.name)
            applies = required.marker is None or required.marker.evaluate(markers)
            if applies and other not in wanted and other not in python.packages:
                wanted.append(other)
    if python.is_in_container:
        return {module: LENT_AT + folder for module, folder in folders.items()}
    return folders


def modules_of(package: Distribution) -> dict[str, str]:
    """Map a distribution's name and its top-level modules to the folder that has them."""
    files = package.read_text("RECORD") or package.read_text("top_level.txt") or ""
    names = {line.partition("/")[0].partition(".")[0] for line in files.splitlines()}
    names.add(package.name.lower().replace("-", "_"))
    modules = sorted(filter(str.isidentifier, names - {"__pycache__", "bin"}))
    return dict.fromkeys(modules, str(package.locate_file("")))


def _for_stores(spec: JobSpec) -> list[str]:
    """List the client packages for the object stores that a job may use.

    A job that starts from another job may read any store, so it also gets all clients installed on the node.
    """
    own = spec.checkpointing.store.partition("://")[0]
    reads_others = bool(spec.init_from or spec.continues or spec.after)
    return [
        name
        for scheme, name in _OF_STORES.items()
        if scheme == own or (reads_others and on_node(name))
    ]


def _fits_glibc(wheel: str, glibc: str) -> bool:
    """Return whether a wheel's metadata has a manylinux tag that the given ``glibc`` version satisfies."""
    needed = map(int, re.findall(r"manylinux_2_(\d+)", wheel))
    return bool(glibc) and any(minor <= int(glibc.split(".")[1]) for minor in needed)


def _runs_in(package: Distribution, python: Interpreter) -> bool:
    allowed = ",".join(package.metadata.get_all("Requires-Python") or ())
    if not SpecifierSet(allowed).contains(python.release):
        return False
    wheel = package.read_text("WHEEL") or ""
    is_pure = "-none-any" in wheel
    if python.is_in_container and not is_pure and not _fits_glibc(wheel, python.glibc):
        return False
    return is_pure or python.abi == sysconfig.get_config_var("EXT_SUFFIX")
