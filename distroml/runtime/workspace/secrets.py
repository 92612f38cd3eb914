"""Lookup of a node's secrets for the jobs that request them.

A job's spec contains only names. The agent looks up the values when it starts a worker, so they never leave the node.
Each project has its own directory; top-level files and the node's environment variables belong to the default project.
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
"""Maximum size of a secret; half of Linux's limit for one environment variable."""


def directory_of(root: Path, project: str) -> Path:
    """Return the directory of a project's secrets under the node's secrets directory ``root``."""
    return root if project == DEFAULT_PROJECT else root / PROJECTS / project


def look_up_for(plan: WorkerPlan, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the secrets that a job requests, omitting those that its project does not have on this node."""
    variables = environ if plan.spec.project == DEFAULT_PROJECT else {}
    return look_up(Path(plan.secrets_dir), plan.spec.secrets, variables)


def all_values(root: Path) -> set[str]:
    """Return the secret values of all projects, for masking in output."""
    directories = (root, *root.glob(f"{PROJECTS}/*"))
    return {value for directory in directories for value in look_up(directory).values()}


def names_by_project(
    root: Path, environ: Mapping[str, str] = os.environ
) -> dict[str, tuple[str, ...]]:
    """Return the names of each project's secrets, without reading any secret file.

    Raises:
        OSError: a directory cannot be listed.
    """
    by_project = {
        project: _listed(root / PROJECTS / project) for project in _listed(root / PROJECTS)
    }
    variables = {name for key, value in environ.items() if value and (name := _secret_in(key))}
    variables = set(filter(str.isascii, variables))
    files = _listed(root) - ({PROJECTS} if (root / PROJECTS).is_dir() else set())
    by_project[DEFAULT_PROJECT] = files | variables
    return {project: tuple(sorted(names)) for project, names in by_project.items() if names}


def look_up(
    directory: Path, names: Iterable[str] | None = None, environ: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Return the available secrets among ``names``, or all if it is None. Variables override files."""
    variables = {name: value for key, value in environ.items() if (name := _secret_in(key))}
    if names is None:
        names = [*variables, *(path.name for path in directory.glob("*"))]
    values = {}
    for name in names:
        with contextlib.suppress(OSError, Unreadable):  # the worker reports why
            values[name] = _checked(variables.get(name) or _read(_file_of(directory, name)))
    return values


def without_secrets(environ: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` without the node's secrets and credentials, so that any job may see it."""
    return {
        key: value
        for key, value in environ.items()
        if not _secret_in(key) and _bare(key) not in NODE_CREDENTIALS
    }


def secrets_of(plan: WorkerPlan) -> dict[str, str]:
    """Return the secrets that a job requests, as environment variables for its code.

    Raises:
        InvalidSpec: a secret is missing or unusable on this node. The message names the secret and the node.
    """
    for name in plan.spec.secrets:
        if name not in plan.secrets:
            why = why_missing(plan.node, plan.spec.project, Path(plan.secrets_dir), name)
            raise InvalidSpec(f"secrets: {why}.", field="secrets")
    return {name: plan.secrets[name] for name in plan.spec.secrets}


def why_missing(node: str, project: str, directory: Path, name: str) -> str:
    """Explain why a secret is unavailable in its project's ``directory``, and how to fix that."""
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
    """Strip blanks from a variable name, and the byte-order mark that may start an env file."""
    return variable.strip("\ufeff \t")


def _secret_in(variable: str) -> str:
    """Return the name of the secret that an environment variable holds, or ""."""
    name = _bare(variable)
    return name.removeprefix(PREFIX) if name.startswith(PREFIX) else ""


def _file_of(directory: Path, name: str) -> Path:
    files = [directory / file_name for file_name in secret_files(name)]
    return next(filter(os.path.lexists, files), files[0])


def _listed(directory: Path) -> set[str]:
    """List the entries of a directory that can name a secret or project, skipping Kubernetes's ``..data`` and the like."""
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
    """Validate a secret's value and strip its trailing newline, unless it has several lines, like a key."""
    line = text.rstrip("\r\n")
    if not line:
        raise Unreadable("it is empty")
    if "\0" in text or text.encode(errors="replace").decode() != text:
        raise Unreadable("it is not text")
    return text if "\n" in line else line
