"""Fingerprints the user's code in a process: the entry module and the user modules it imports.

Ranks compare fingerprints, since they would otherwise train with different code unnoticed. Modules are compared by name
and source, ignoring paths and line endings, which may differ between hosts. Libraries are excluded, as are modules
without source: compiled modules, namespace packages and modules created at run time.
"""

from __future__ import annotations

import hashlib
import json
import site
import sys
import sysconfig
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import PurePath
from types import ModuleType
from typing import Any, NamedTuple

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.libraries import is_library

Sources = dict[str, str]
"""The digest of each module's text, by the module's name."""

MAX_MODULES = 1024
"""The most modules to compare. The entry module comes first, then the others by name."""
MAX_LISTED = 5
"""Most modules that an error lists."""
DIGEST_CHARS = 16
SUFFIXES = (".py", ".pyw", ".ipynb")
CODE_VALUE = "code"
"""The key of the source digests among a checkpoint's values. The entry is metadata, not user state."""
_OURS = "distroml"


class Loaded(NamedTuple):
    """The user's modules and their digests, captured right after importing the entry module."""

    modules: dict[str, ModuleType]
    """The user's modules, keyed by name."""
    sources: Sources


_loaded = Loaded({}, {})
"""The captured user code, which is process-wide like ``sys.modules``."""


def loaded() -> Loaded:
    """Return the user code captured by ``note_loaded``, which is empty if the job has none."""
    return _loaded


def note_loaded(entry: str | None, before: Collection[str] = ()) -> None:
    """Capture the user's modules and digests right after the ``entry`` module was imported.

    Later imports are ignored because they depend on each rank's work.

    Args:
        before: the names of the modules that were loaded before that import.
    """
    global _loaded
    modules = own_modules(entry, before) if entry else {}
    _loaded = Loaded(modules, sources_of(entry, modules) if entry else {})


def run_values() -> dict[str, Sources]:
    """Return the checkpoint values that record the digests of the user's code."""
    return {CODE_VALUE: _loaded.sources} if _loaded.sources else {}


def own_modules(entry: str, before: Collection[str] = ()) -> dict[str, ModuleType]:
    """Return the loaded modules of ``entry``'s package, and other user modules not in ``before``."""
    libraries = library_folders()
    package = entry.partition(".")[0]
    modules = {}
    for name, module in sorted(sys.modules.copy().items()):
        if name.partition(".")[0] in (_OURS, "__main__", "__mp_main__"):
            continue
        if not isinstance(module, ModuleType) or (name in before and not _is_in(name, package)):
            continue
        path = _path_of(module)
        if path is None:
            continue
        if _is_in(name, package) or not any(path.is_relative_to(folder) for folder in libraries):
            modules[name] = module
    return modules


def library_folders() -> list[str]:
    """Return the interpreter's standard library and site-packages directories.

    Random generators in all other modules count as job state, so changing this list changes results.
    """
    paths = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    return [*paths, *site.getsitepackages(), site.getusersitepackages()]


def sources_of(entry: str, modules: Mapping[str, ModuleType]) -> Sources:
    """Return the source digest of each module, skipping libraries and unreadable sources."""
    package = entry.partition(".")[0]
    own = (
        name
        for name, module in modules.items()
        if _is_in(name, package) or not is_library(str(_path_of(module)))
    )
    names = sorted(own, key=lambda name: (name != entry, name))[:MAX_MODULES]
    return {name: digest for name in names if (digest := _digest_of(modules[name]))}


def digest_of(sources: Sources) -> bytes:
    """Return one SHA-256 digest that covers all ``sources``."""
    return hashlib.sha256(json.dumps(sources, sort_keys=True).encode()).digest()


def differing(by_rank: Sequence[Sources]) -> dict[str, list[int]]:
    """Map each module whose source varies to the ranks that differ from the first rank that has it.

    A module that only some ranks import does not count: the decision to import it is in another
    module's source.
    """
    first: Sources = {}
    mismatches: dict[str, list[int]] = {}
    for rank, sources in enumerate(by_rank):
        for name, digest in sources.items():
            if first.setdefault(name, digest) != digest:
                mismatches.setdefault(name, []).append(rank)
    return mismatches


def check_unchanged(values: Mapping[str, Any], step: int) -> None:
    """Check that the run resumes with the same code that saved its checkpoint.

    Args:
        values: the values in the run's own checkpoint. Older checkpoints have no digests and pass.
        step: the checkpoint's step, for the error message.

    Raises:
        InvalidSpec: a module has changed, so a retry would not help.
    """
    differs = differing([values.get(CODE_VALUE, {}), _loaded.sources])
    if differs:
        raise InvalidSpec(
            f"The code has changed since this job saved its checkpoint of step {step}, in {named(differs)}. A job must run the same code "
            "from its first step to its last. To continue with the new one, submit a new job that starts from that checkpoint "
            "(init_from.job).",
            field="entrypoint",
        )


def named(modules: Collection[str]) -> str:
    """Format module names for an error message, as in ``'train' (/home/me/train.py), 'nets'``."""
    labels = []
    for name in sorted(modules)[:MAX_LISTED]:
        module = sys.modules.get(name)
        path = _path_of(module) if module is not None else None
        labels.append(f"'{name}' ({path})" if path else f"'{name}'")
    more = f" and {len(modules) - MAX_LISTED} more" if len(modules) > MAX_LISTED else ""
    return ", ".join(labels) + more


def _is_in(name: str, package: str) -> bool:
    return name == package or name.startswith(f"{package}.")


def _spec_of(module: ModuleType) -> ModuleSpec | None:
    spec = vars(module).get("__spec__")  # getattr may run code of a module that loads itself lazily
    return spec if isinstance(spec, ModuleSpec) else None


def _path_of(module: ModuleType) -> PurePath | None:
    """Return the path of a module's source file, or None if it has none."""
    spec = _spec_of(module)
    if spec is None or not spec.has_location or not spec.origin:
        return None
    path = PurePath(spec.origin)
    return path if path.suffix in SUFFIXES else None


def _digest_of(module: ModuleType) -> str:
    path, spec = _path_of(module), _spec_of(module)
    try:
        # The loader can also read from a zip file.
        read = getattr(spec.loader, "get_data", None) if spec is not None else None
        if read is not None:
            data = read(str(path))
        else:
            with open(str(path), "rb") as file:
                data = file.read()
    except Exception:  # it was removed since, or its loader is of another kind
        return ""
    text = b"\n".join(_notebook_cells(data) if path and path.suffix == ".ipynb" else _lines(data))
    return hashlib.sha256(text).hexdigest()[:DIGEST_CHARS]


def _lines(data: bytes) -> Iterator[bytes]:
    yield from data.removeprefix(b"\xef\xbb\xbf").rstrip().splitlines()


def _notebook_cells(data: bytes) -> Iterator[bytes]:
    """Yield the source lines of a notebook's code cells, ignoring their outputs."""
    for cell in json.loads(data)["cells"]:
        if cell["cell_type"] == "code":
            yield from _lines("".join(cell["source"]).encode())
