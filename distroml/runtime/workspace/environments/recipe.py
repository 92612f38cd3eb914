"""The inputs of an environment: the job's dependency file and the parts of its code that the file uses."""

from __future__ import annotations

import glob
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final

from blake3 import blake3
from packaging.specifiers import InvalidSpecifier, SpecifierSet

from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable, decode
from distroml.runtime.workspace.environments.conda_file import CondaFile, parse_conda_file
from distroml.runtime.workspace.environments.failures import UnmetRequirement

_EXPORTED_BY: Final = {
    "poetry.lock": "poetry export",
    "pdm.lock": "pdm export",
    "Pipfile": "pipenv requirements",
    "Pipfile.lock": "pipenv requirements",
}
_OTHER_KINDS: Final = ("conda-lock.yml", ".toml", ".json", ".py", ".cfg", "pixi.lock")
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
    """The supported formats of dependency files."""

    REQUIREMENTS = auto()
    PROJECT = auto()
    PYLOCK = auto()
    UV_LOCK = auto()
    CONDA = auto()


class Recipe:
    """A job's parsed dependency file, together with the local files that it references.

    Raises:
        UnmetRequirement: a file is missing, malformed, or of another kind.
    """

    def __init__(self, code_dir: Path, file: str) -> None:
        self._code_dir = code_dir
        self.file = Path(os.path.normpath(file))
        self.kind = _kind_of(self.file.name)
        self.texts: dict[Path, str] = {}
        """The files that installers read, by their path in the code."""
        self.dependencies: list[str] = []
        """A project's dependencies."""
        self.conda = CondaFile()
        self.requires_python = SpecifierSet()
        self.pinned_python = ""
        """The version in the project's ``.python-version`` file, or ""."""
        self.names_torch_file = False
        self.is_uv_project = self.kind is Kind.UV_LOCK
        self.sources: set[str] = set()
        """The packages in ``[tool.uv.sources]``, if the job's dependency file is a ``pyproject.toml``."""
        self.lists_dependencies = True
        """Whether dependencies are listed statically; not so for a workspace root or dynamic dependencies."""
        self.own_package = ""
        """The project's name if it is itself an installable package, else ""."""
        self._local: set[Path] = set()
        """Wheels, folders of wheels and source trees in the code."""
        if self.kind is Kind.REQUIREMENTS:
            self._read_requirements(self.file)
        elif self.kind is Kind.PROJECT:
            self._read_project()
        elif self.kind is Kind.CONDA:
            self.conda = parse_conda_file(self._read(self.file))
            self._note_lines(self.file, self.conda.pip, ())
        else:
            self._read_lock()

    @property
    def text(self) -> str:
        return "".join(self.texts.values())

    def for_uv_sync(self) -> Recipe:
        """Return a copy that also includes the other inputs of uv: settings, lock file, members and sources."""
        whole = Recipe(self._code_dir, str(self.file))
        for name in ("uv.toml", "uv.lock"):
            whole._note_local(self.file.with_name(name))
        whole._note_sources(self.file.with_name("pyproject.toml"), set())
        return whole

    def with_project(self) -> Recipe:
        """Return the recipe with the whole job's code, from which the project's own package is built."""
        whole = Recipe(self._code_dir, str(self.file))
        whole._note_local(Path())
        return whole

    def digests(self) -> dict[str, str]:
        """Return the digest of each file that affects what is installed."""
        hashes = {path: blake3().update_mmap(self._code_dir / path) for path in self._local_files()}
        hashes |= {path: blake3(text.encode()) for path, text in self.texts.items()}
        return {str(path): digest.hexdigest() for path, digest in hashes.items()}

    def copy_to(self, folder: Path) -> None:
        """Copy the recipe's files to ``folder`` for the installers.

        They need a copy because builds leave files behind, and an editable package must outlive this job's code.
        """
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
            raise UnmetRequirement(
                f"{subject}is not a file in the job's code. Submit the directory that has it, and see that it is not ignored"
            )
        try:
            self.texts[path] = decode((self._code_dir / path).read_bytes())
        except Unreadable as error:
            raise UnmetRequirement(f"{subject}cannot be read: {error}") from None
        return self.texts[path]

    def _read_toml(self, path: Path) -> dict[str, Any]:
        try:
            return documents.parse(self._read(path), "toml")
        except Unreadable as error:
            if path != self.file:
                return {}  # leave it to uv, which may support a newer TOML than Python does
            raise UnmetRequirement(f"cannot be read: {str(error).rstrip('.')}") from None

    def _read_requirements(self, path: Path, above: tuple[Path, ...] = ()) -> None:
        if path in above:
            raise UnmetRequirement(
                f"has files that include each other. Remove the line that includes {path}"
            )
        lines = self._read(path).replace("\\\n", "").splitlines()
        if "@EXPLICIT" in lines:
            raise UnmetRequirement(
                "is a list of conda's files. Name the file that 'conda env export' writes"
            )
        self._note_lines(path, lines, above)

    def _note_lines(self, path: Path, lines: Iterable[str], above: tuple[Path, ...]) -> None:
        for whole in lines:
            line = _COMMENT.sub("", whole).strip()
            if include := _INCLUDE.fullmatch(line):
                self._read_requirements(
                    _beside(path, include[1].removeprefix("file:")), (*above, path)
                )
            else:
                self._note_requirement(path, line)

    def _note_requirement(self, file: Path, line: str) -> None:
        self.names_torch_file |= bool(_TORCH_BY_ADDRESS.search(line))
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
        document = self._read_toml(self.file)
        self._describe_project(document)
        project = _table(document, "project")
        listed = project.get("dependencies")
        if not isinstance(listed, list) and not (listed is None and self.is_uv_project):
            raise UnmetRequirement(
                "has no list of dependencies in [project]. Name a requirements file instead; one with the line '.' installs "
                "the project with all that it needs"
            )
        self.sources = set(_table(document, "tool", "uv", "sources"))
        self.lists_dependencies = listed is not None
        self.requires_python = _required_python(project)
        self.dependencies = [str(dependency) for dependency in listed or ()]
        for line in self.dependencies:
            self._note_requirement(self.file, line)

    def _read_lock(self) -> None:
        document = self._read_toml(self.file)
        self.requires_python = _required_python(document)
        paths = set(_paths_in(document))
        if self.kind is Kind.UV_LOCK:
            self._describe_project(self._read_toml(self.file.with_name("pyproject.toml")))
            paths.discard(".")  # the project itself changes often, and is installed separately
        for path in paths:
            self._note_local(_beside(self.file, path))

    def _describe_project(self, document: dict[str, Any]) -> None:
        folder, settings = self._code_dir / self.file.parent, _table(document, "tool", "uv")
        has_files = any((folder / name).is_file() for name in ("uv.lock", "uv.toml"))
        is_built_by_uv = _table(document, "build-system").get("build-backend") == "uv_build"
        self.is_uv_project |= bool(settings) or has_files or is_built_by_uv
        if settings.get("package", "build-system" in document):
            self.own_package = str(_table(document, "project").get("name", ""))
        pins = (
            _first_line(self._code_dir / directory / ".python-version")
            for directory in self.file.parents
        )
        self.pinned_python = next(filter(None, pins), "")

    def _note_sources(self, project: Path, seen: set[Path]) -> None:
        """Recursively add the local packages and indexes that a ``pyproject.toml`` refers to."""
        if project in seen or not _is_inside(project) or not (self._code_dir / project).is_file():
            return
        seen.add(project)
        document = self._read_toml(project)
        settings = _table(document, "tool", "uv")
        named = [*_paths_in(settings.get("sources")), *_strings_in(settings.get("index"))]
        named += _strings_in(settings.get("find-links"))
        for pattern in _strings_in(_table(settings, "workspace").get("members")):
            named += glob.glob(pattern, root_dir=self._code_dir / project.parent)
        if self.kind is Kind.PROJECT and "dynamic" in _table(document, "project"):
            named.append(".")  # uv asks the build backend, which may read any file
        for path in (_beside(project, location) for location in named):
            self._note_local(path)
            self._note_sources(path / "pyproject.toml", seen)


def _kind_of(name: str) -> Kind:
    if re.fullmatch(r"pylock(\.[^.]+)?\.toml", name):
        return Kind.PYLOCK
    if kind := {"pyproject.toml": Kind.PROJECT, "uv.lock": Kind.UV_LOCK}.get(name):
        return kind
    if name in _EXPORTED_BY or name.endswith(_OTHER_KINDS):
        raise UnmetRequirement(
            "is of a kind that is not supported. Name a pyproject.toml, pylock.toml, uv.lock, environment.yml or a requirements file, which "
            f"'{_EXPORTED_BY.get(name, 'pip freeze')}' writes"
        )
    return Kind.CONDA if name.lower().endswith((".yml", ".yaml")) else Kind.REQUIREMENTS


def _required_python(table: dict[str, Any]) -> SpecifierSet:
    wanted = str(table.get("requires-python", ""))
    try:
        return SpecifierSet(wanted)
    except InvalidSpecifier:
        raise UnmetRequirement(
            f"has requires-python = '{wanted}'. Write a range such as '>=3.11'"
        ) from None


def _first_line(file: Path) -> str:
    """Return a file's first line that is neither empty nor a comment, or "" if there is none or it is unreadable."""
    with suppress(OSError, Unreadable):
        lines = (_COMMENT.sub("", line).strip() for line in decode(file.read_bytes()).splitlines())
        return next(filter(None, lines), "")
    return ""


def _strings_in(value: Any) -> list[str]:
    """Return the entries of a list of paths, or of tables with a ``url``."""
    entries = value if isinstance(value, list) else []
    named = (entry.get("url") if isinstance(entry, dict) else entry for entry in entries)
    return [entry for entry in named if isinstance(entry, str)]


def _table(document: dict[str, Any], *keys: str) -> dict[str, Any]:
    for key in keys:
        inner = document.get(key)
        document = inner if isinstance(inner, dict) else {}
    return document


def _paths_in(value: Any, key: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for inner, child in value.items():
            yield from _paths_in(child, inner)
    elif isinstance(value, list):
        for child in value:
            yield from _paths_in(child)
    elif isinstance(value, str) and key in _PATH_KEYS:
        yield value


def _beside(file: Path, named: str) -> Path:
    return Path(os.path.normpath(file.parent / named.strip("'\"")))


def _is_inside(path: Path) -> bool:
    return not path.is_absolute() and ".." not in path.parts
