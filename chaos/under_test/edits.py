"""An import hook that applies a mutant's source edits to DistroML, in this process only.

The source is edited before it is compiled, so ``from module import function`` also gets the changed function.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from types import CodeType, ModuleType

import msgspec
from msgspec import Struct

VARIABLE = "CHAOS_EDITS"
"""The environment variable that holds the edits as a JSON list."""


class Edit(Struct, frozen=True):
    """A string replacement in the source of a module."""

    module: str
    old: str
    """The string to replace, which must occur exactly once."""
    new: str


def returning(module: str, function: str, value: str, *, is_method: bool = False) -> Edit:
    """Return the edit that makes a function of a module in ``distroml`` do nothing but return a value."""
    instead = f"def {function}(*_, **__): return {value}\n{'    ' * is_method}def _unused("
    return Edit(f"distroml.{module}", f"def {function}(", instead)


class Stale(Exception):
    """An edit no longer matches the source."""


def edited(source: str, edits: Sequence[Edit]) -> str:
    """Return the source with all edits applied.

    Raises:
        Stale: an edit's old string does not occur exactly once.
    """
    for edit in edits:
        if (count := source.count(edit.old)) != 1:
            raise Stale(f"{edit.module} has {count} times the text {edit.old!r}; once was expected")
        source = source.replace(edit.old, edit.new)
    return source


def check(edits: Sequence[Edit]) -> None:
    """Raise ``Stale`` unless all edits match the current source."""
    for module in {edit.module for edit in edits}:
        edited(_path_of(module).read_text(), [edit for edit in edits if edit.module == module])


def copy_edited(target: Path, edits: Sequence[Edit]) -> None:
    """Copy the package into ``target`` with the edits applied. An import hook would not reach all of a launcher's processes."""
    shutil.copytree(_path_of("distroml").parent, target / "distroml")
    for edit in edits:
        path = target.joinpath(*edit.module.split(".")).with_suffix(".py")
        path.write_text(edited(path.read_text(), [edit]))


def install(edits: Sequence[Edit]) -> None:
    """Install an import hook that applies these edits.

    Raises:
        Stale: an edit does not fit, or its module was imported before.
    """
    if early := sorted({edit.module for edit in edits} & sys.modules.keys()):
        raise Stale(f"{', '.join(early)} was imported before it could be changed")
    sys.meta_path.insert(0, _Finder(edits))


def install_if_asked() -> None:
    """Install the edits from the environment, if there are any."""
    if encoded := os.environ.get(VARIABLE):
        install(msgspec.json.decode(encoded, type=tuple[Edit, ...]))


def _path_of(module: str) -> Path:
    spec = importlib.util.find_spec(module)
    if spec is None or spec.origin is None:
        raise Stale(f"there is no module {module}")
    return Path(spec.origin)


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, edits: Sequence[Edit]) -> None:
        self._edits = edits

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,
    ) -> importlib.machinery.ModuleSpec | None:
        edits = [edit for edit in self._edits if edit.module == fullname]
        if not edits:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.origin is None:
            raise Stale(f"there is no module {fullname}")
        spec.loader = _Loader(fullname, spec.origin, edits)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, fullname: str, path: str, edits: Sequence[Edit]) -> None:
        super().__init__(fullname, path)
        self._edits = edits

    def get_code(self, fullname: str) -> CodeType:
        """Compile the edited source, bypassing the bytecode cache."""
        source = edited(Path(self.path).read_text(), self._edits)
        return compile(source, self.path, "exec", dont_inherit=True)
