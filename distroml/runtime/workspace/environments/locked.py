"""Turns a ``pylock.toml`` into requirements that name each file with its hash, which pip and uv both install."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from packaging import markers, tags
from packaging.specifiers import Specifier

from distroml.runtime.workspace.environments.failures import (
    OtherTorch,
    UnmetRequirement,
    other_python,
)
from distroml.runtime.workspace.environments.interpreters import Interpreter

try:
    from packaging import pylock

    CAN_READ_LOCKS = hasattr(pylock.Pylock, "select")  # since packaging 26.1
except ImportError:
    CAN_READ_LOCKS = False

if TYPE_CHECKING:
    _Source = (
        pylock.PackageVcs
        | pylock.PackageDirectory
        | pylock.PackageArchive
        | pylock.PackageWheel
        | pylock.PackageSdist
    )


def requirements_of(
    file: Path, present: Mapping[str, str], python: Interpreter | None = None
) -> list[str]:
    """Return a requirement line for each package locked for this machine that the node does not already have.

    Args:
        present: versions of the node's packages, by name.
        python: the target interpreter, or None for the node's.

    Raises:
        UnmetRequirement: it is not a lock file, or not one for this node.
    """
    try:
        lock = pylock.Pylock.from_dict(tomllib.loads(file.read_text("utf-8")))
        selected = list(lock.select() if python is None else _select_for(python, lock))
    except pylock.PylockValidationError as error:
        raise UnmetRequirement(f"is not a valid lock file. Lock it again: {error}") from None
    except pylock.PylockSelectError as error:
        if wanted := str(error).partition("Python version requirement ")[2]:
            raise other_python(wanted) from None
        raise UnmetRequirement(
            f"is for another Python or platform. Lock it for the node's: {error}"
        ) from None
    lines = []
    for package, source in selected:
        is_present = _is_release(package, present.get(package.name))
        if package.name == "torch" and "torch" in present:
            if not is_present:
                raise OtherTorch(present["torch"])
        elif not is_present or package.is_direct:
            lines.append(f"{package.name} @ {_address(source, file.parent)}")
    return lines


def _select_for(
    python: Interpreter, lock: pylock.Pylock
) -> Iterator[tuple[pylock.Package, _Source]]:
    major, minor, _ = python.version
    environment = markers.default_environment().copy()
    environment["python_version"] = f"{major}.{minor}"
    environment["python_full_version"] = environment["implementation_version"] = python.release
    name = f"cp{major}{minor}"
    abi = f"{name}t" if f"{minor}t-" in python.abi else name
    supported = [
        *tags.cpython_tags((major, minor), [abi]),
        *tags.compatible_tags((major, minor), name),
    ]
    return lock.select(environment=environment, tags=supported)


def _is_release(package: pylock.Package, version: str | None) -> bool:
    """Return whether ``version`` is the locked release, ignoring local build tags such as ``+cpu``."""
    if version is None or package.version is None:
        return False
    return Specifier(f"=={package.version.public}").contains(version, prereleases=True)


def _address(source: _Source, folder: Path) -> str:
    if isinstance(source, pylock.PackageDirectory):
        return (folder / source.path / (source.subdirectory or "")).resolve().as_uri()
    url = (folder / source.path).resolve().as_uri() if source.path else str(source.url)
    details = []
    if isinstance(source, pylock.PackageVcs):
        url = f"{source.type}+{url}@{source.commit_id}"
    else:
        algorithm = "sha256" if "sha256" in source.hashes else max(source.hashes)
        details.append(f"{algorithm}={source.hashes[algorithm]}")
    if subdirectory := getattr(source, "subdirectory", None):
        details.append(f"subdirectory={subdirectory}")
    return f"{url}#{'&'.join(details)}" if details else url
