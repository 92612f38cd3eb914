"""The secrets that a node was given, and those of them that a job gets.

A job has their names only. The agent looks up the values when it starts a worker, so they never leave their node.
Each project has a directory of them; the files at the top and the node's variables are the default project's.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from distroml.common.text.decoding import Unreadable, decode
from distroml.errors import InvalidSpec
from distroml.model.nodes.inventory import secret_files
from distroml.runtime.control.messages import WorkerPlan
from distroml.spec.names import DEFAULT_PROJECT

PREFIX = "DISTROML_SECRET_"
PROJECTS = "projects"
NODE_CREDENTIALS = frozenset({"DISTROML_TOKEN", "DISTROML_TOKEN_FILE", "DISTROML_CREDENTIALS_FILE"})
MAX_SECRET_BYTES = 64 * 1024
"""Linux starts no process with a variable of more than twice this."""


def directory_of(root: Path, project: str) -> Path:
    """Where a project's secrets are, below the node's directory of secrets."""
    return root if project == DEFAULT_PROJECT else root / PROJECTS / project


def look_up_for(plan: WorkerPlan, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Those that a job names, as far as its project has them on this node."""
    variables = environ if plan.spec.project == DEFAULT_PROJECT else {}
    return look_up(Path(plan.secrets_dir), plan.spec.secrets, variables)


def all_values(root: Path) -> set[str]:
    """The secrets of all projects, to be masked."""
    directories = (root, *root.glob(f"{PROJECTS}/*"))
    return {value for directory in directories for value in look_up(directory).values()}


def names_by_project(
    root: Path, environ: Mapping[str, str] = os.environ
) -> dict[str, tuple[str, ...]]:
    """The names of the files and variables that hold secrets; none is read.

    Raises:
        OSError: a directory cannot be listed.
    """
    found = {project: _listed(root / PROJECTS / project) for project in _listed(root / PROJECTS)}
    variables = {name for key, value in environ.items() if value and (name := _secret_in(key))}
    variables = set(filter(str.isascii, variables))
    files = _listed(root) - ({PROJECTS} if (root / PROJECTS).is_dir() else set())
    found[DEFAULT_PROJECT] = files | variables
    return {project: tuple(sorted(names)) for project, names in found.items() if names}


def look_up(
    directory: Path, names: Iterable[str] | None = None, environ: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Those of ``names`` that this node has, or all that it has. A variable takes precedence over a
    file."""
    variables = {name: value for key, value in environ.items() if (name := _secret_in(key))}
    if names is None:
        names = [*variables, *(path.name for path in directory.glob("*"))]
    found = {}
    for name in names:
        with contextlib.suppress(OSError, Unreadable):  # the worker reports why
            found[name] = _checked(variables.get(name) or _read(_file_of(directory, name)))
    return found


def without_secrets(environ: Mapping[str, str]) -> dict[str, str]:
    """A node's variables that every job may see."""
    return {
        key: value
        for key, value in environ.items()
        if not _secret_in(key) and _bare(key) not in NODE_CREDENTIALS
    }


def secrets_of(plan: WorkerPlan) -> dict[str, str]:
    """The secrets that the job names, as variables of its code.

    Raises:
        InvalidSpec: one is missing on this node; names both.
    """
    for name in plan.spec.secrets:
        if name not in plan.secrets:
            why = why_missing(plan.node, plan.spec.project, Path(plan.secrets_dir), name)
            raise InvalidSpec(f"secrets: {why}.", field="secrets")
    return {name: plan.secrets[name] for name in plan.spec.secrets}


def why_missing(node: str, project: str, directory: Path, name: str) -> str:
    """Why a secret was not found in its project's ``directory``, and what to do."""
    file = _file_of(directory, name)
    try:
        if os.path.lexists(file):
            _checked(_read(file))
    except (OSError, Unreadable) as error:
        why = error.strerror if isinstance(error, OSError) else error
        return f"node '{node}' cannot use its secret {name}: {why}. Correct the file {file}"
    if project != DEFAULT_PROJECT:
        return f"node '{node}' has no secret {name} for project '{project}'. Put it into the file {file}"
    return f"node '{node}' has no secret {name}. Start the node with {PREFIX}{name}, or put it into the file {file}"


def _bare(variable: str) -> str:
    """An env file's first variable may begin with a byte-order mark."""
    return variable.strip("\ufeff \t")


def _secret_in(variable: str) -> str:
    """Name of the secret that a variable holds."""
    name = _bare(variable)
    return name.removeprefix(PREFIX) if name.startswith(PREFIX) else ""


def _file_of(directory: Path, name: str) -> Path:
    files = [directory / one for one in secret_files(name)]
    return next(filter(os.path.lexists, files), files[0])


def _listed(directory: Path) -> set[str]:
    """Without what cannot be a secret's or a project's name, such as the ``..data`` of Kubernetes."""
    try:
        return {name for name in os.listdir(directory) if name.isascii() and name[0] != "."}
    except (FileNotFoundError, NotADirectoryError):
        return set()


def _read(file: Path) -> str:
    if not file.is_file():  # opening a pipe would stop the agent
        raise Unreadable("it is not a file")
    if file.stat().st_size > MAX_SECRET_BYTES:
        raise Unreadable(f"it has more than {MAX_SECRET_BYTES} bytes")
    try:
        return decode(file.read_bytes())
    except Unreadable:
        raise Unreadable("it is not text") from None  # the cause would quote a part of it


def _checked(text: str) -> str:
    """A value without the line end that editors and ``echo`` add; a multi-line value, such as a
    key, keeps it."""
    line = text.rstrip("\r\n")
    if not line:
        raise Unreadable("it is empty")
    if "\0" in text or text.encode(errors="replace").decode() != text:
        raise Unreadable("it is not text")
    return text if "\n" in line else line
