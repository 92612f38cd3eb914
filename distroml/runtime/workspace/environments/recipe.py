"""What an environment is made from: the file that a job names, and all in its code that the file refers to."""

from __future__ import annotations

import os
import platform
import re
import shutil
from collections.abc import Iterator
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from blake3 import blake3
from packaging.specifiers import InvalidSpecifier, SpecifierSet

from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable, decode
from distroml.runtime.workspace.environments.failures import Unmet, other_python

_EXPORTED_BY: Final = {
    "poetry.lock": "poetry export",
    "pdm.lock": "pdm export",
    "Pipfile": "pipenv requirements",
    "Pipfile.lock": "pipenv requirements",
}
_OTHER_KINDS: Final = (".yml", ".yaml", ".toml", ".json", ".py", ".cfg", "pixi.lock")
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_INCLUDE: Final = re.compile(r"(?:--requirement|--constraint|-r|-c)[\s=]*(.+)")
_OPTION_WITH_PATH: Final = re.compile(r"(?:^|\s)(?:--find-links|--editable|-f|-e)[\s=]*(.+)")
_BEHIND_PATH: Final = re.compile(r"(\[|;|#|\s--).*")
_BEFORE_PATH: Final = re.compile(r"^([\w.-]+\s*(\[.*?\])?\s*@\s*)?(file:)?")
_LOOKS_LIKE_PATH: Final = re.compile(r"^\.|/|\.(whl|zip|tar\.gz)$")
_TORCH_BY_ADDRESS: Final = re.compile(r"^torch\s*(\[.*\])?\s*@|(^|/)torch-\d[^/]*\.whl", re.I)
_PATH_KEYS: Final = frozenset({"path", "directory", "editable", "virtual", "registry"})
"""The keys under which lock files name local paths."""


class Kind(Enum):
    """The formats that are understood."""

    REQUIREMENTS = auto()
    PROJECT = auto()
    PYLOCK = auto()
    UV_LOCK = auto()


class Recipe:
    """Read from a job's code.

    Raises:
        Unmet: a file is missing, malformed, of another kind, or for another Python.
    """

    def __init__(self, code_dir: Path, file: str) -> None:
        self._code_dir = code_dir
        self.file = Path(os.path.normpath(file))
        self.kind = _kind_of(self.file.name)
        self.texts: dict[Path, str] = {}
        """The files that installers read, by their path in the code."""
        self.dependencies: list[str] = []
        """A project's dependencies."""
        self._local: set[Path] = set()
        """Wheels, folders of wheels and source trees in the code."""
        if self.kind is Kind.REQUIREMENTS:
            self._read_requirements(self.file)
        elif self.kind is Kind.PROJECT:
            self._read_project()
        else:
            self._read_lock()

    def digests(self) -> dict[str, str]:
        """The digest of each file that affects what is installed."""
        hashes = {path: blake3().update_mmap(self._code_dir / path) for path in self._local_files()}
        hashes |= {path: blake3(text.encode()) for path, text in self.texts.items()}
        return {str(path): one.hexdigest() for path, one in hashes.items()}

    def copy_to(self, folder: Path) -> None:
        """Installers work on a copy: builds leave files behind, and an editable package must outlive this job's code."""
        for path in {*self._local_files(), *self.texts}:
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            if path in self.texts:
                (folder / path).write_text(self.texts[path], encoding="utf-8")
            else:
                shutil.copy(self._code_dir / path, folder / path)

    def _local_files(self) -> Iterator[Path]:
        for named in self._local:
            top = self._code_dir / named
            for path in (top, *top.rglob("*")):
                if path.is_file() and "__pycache__" not in path.parts:
                    yield path.relative_to(self._code_dir)

    def _read(self, path: Path) -> str:
        subject = "" if path == self.file else f"needs {path}, which "
        if not _is_inside(path) or not os.path.isfile(self._code_dir / path):
            raise Unmet(
                f"{subject}is not a file in the job's code. Submit the directory that has it, and see that it is not ignored"
            )
        try:
            self.texts[path] = decode((self._code_dir / path).read_bytes())
        except Unreadable as error:
            raise Unmet(f"{subject}cannot be read: {error}") from None
        return self.texts[path]

    def _read_toml(self) -> dict[str, Any]:
        try:
            return documents.parse(self._read(self.file), "toml")
        except Unreadable as error:
            raise Unmet(f"cannot be read: {str(error).rstrip('.')}") from None

    def _read_requirements(self, path: Path, above: tuple[Path, ...] = ()) -> None:
        if path in above:
            raise Unmet(f"has files that include each other. Remove the line that includes {path}")
        for whole in self._read(path).replace("\\\n", "").splitlines():
            line = _COMMENT.sub("", whole).strip()
            if include := _INCLUDE.fullmatch(line):
                self._read_requirements(_beside(path, include[1]), (*above, path))
            else:
                self._note_requirement(path, line)

    def _note_requirement(self, file: Path, line: str) -> None:
        if _TORCH_BY_ADDRESS.search(line):
            raise Unmet("names a file for torch, but the node's torch is used. Write just 'torch'")
        option = _OPTION_WITH_PATH.search(line)
        named = _BEHIND_PATH.sub("", _BEFORE_PATH.sub("", option[1] if option else line)).strip()
        if named and (option or _LOOKS_LIKE_PATH.search(named)):
            # Installers resolve some paths relative to the file, and some relative to their working
            # directory.
            self._note_local(_beside(file, named))
            self._note_local(_beside(Path(), named))

    def _note_local(self, path: Path) -> None:
        if _is_inside(path) and os.path.exists(self._code_dir / path):
            self._local.add(path)

    def _read_project(self) -> None:
        document = self._read_toml()
        project = _table(document, "project")
        listed = project.get("dependencies")
        if not isinstance(listed, list):
            raise Unmet(
                "has no list of dependencies in [project]. Name a requirements file instead; one with the line '.' installs "
                "the project with all that it needs"
            )
        if set(_table(document, "tool", "uv", "sources")) - {"torch"}:
            raise Unmet("has [tool.uv.sources]. Run 'uv lock', and name uv.lock instead")
        _check_python(project)
        self.dependencies = [str(one) for one in listed]
        for line in self.dependencies:
            self._note_requirement(self.file, line)

    def _read_lock(self) -> None:
        document = self._read_toml()
        _check_python(document)
        paths = set(_paths_in(document))
        if self.kind is Kind.UV_LOCK:
            self._read(self.file.with_name("pyproject.toml"))
            paths.discard(".")  # the project itself is the job's code, and is not installed
        for path in paths:
            self._note_local(_beside(self.file, path))


def _kind_of(name: str) -> Kind:
    if re.fullmatch(r"pylock(\.[^.]+)?\.toml", name):
        return Kind.PYLOCK
    if kind := {"pyproject.toml": Kind.PROJECT, "uv.lock": Kind.UV_LOCK}.get(name):
        return kind
    if name in _EXPORTED_BY or name.endswith(_OTHER_KINDS):
        raise Unmet(
            "is of a kind that is not supported. Name a pyproject.toml, pylock.toml, uv.lock or a requirements file, which "
            f"'{_EXPORTED_BY.get(name, 'pip freeze')}' writes"
        )
    return Kind.REQUIREMENTS


def _check_python(table: dict[str, Any]) -> None:
    wanted = str(table.get("requires-python", ""))
    try:
        fits = SpecifierSet(wanted).contains(platform.python_version().rstrip("+"), True)
    except InvalidSpecifier:
        raise Unmet(f"has requires-python = '{wanted}'. Write a range such as '>=3.11'") from None
    if not fits:
        raise other_python(wanted)


def _table(document: dict[str, Any], *keys: str) -> dict[str, Any]:
    for key in keys:
        inner = document.get(key)
        document = inner if isinstance(inner, dict) else {}
    return document


def _paths_in(value: Any, key: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for inner, one in value.items():
            yield from _paths_in(one, inner)
    elif isinstance(value, list):
        for one in value:
            yield from _paths_in(one)
    elif isinstance(value, str) and key in _PATH_KEYS:
        yield value


def _beside(file: Path, named: str) -> Path:
    return Path(os.path.normpath(file.parent / named.strip("'\"")))


def _is_inside(path: Path) -> bool:
    return not path.is_absolute() and ".." not in path.parts
