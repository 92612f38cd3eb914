"""Preparation of a job for submission: translating its launcher, packing its code and checking its files.

``prepare`` reports every error that can be detected locally, before anything is sent.
"""

from __future__ import annotations

import difflib
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, Final

from distroml.client.asynchronous import AsyncClient, Json
from distroml.client.code import windows
from distroml.client.code.ignoring import IGNORE_FILE
from distroml.client.code.package import Package, pack
from distroml.client.code.selection import Reason
from distroml.client.transport.target import default_project
from distroml.errors import CodeMissing, DistroMLError, InvalidSpec
from distroml.model.trees import is_name
from distroml.spec import JobSpec, convert_spec
from distroml.spec.frameworks.python_command import python_command
from distroml.spec.gpus import NO_GPUS_ASKED, VISIBLE_GPUS
from distroml.spec.labels import with_plain_tags
from distroml.spec.scripts import MAY_SPREAD, asks_for_one_node, command_of

if TYPE_CHECKING:
    from distroml.client import types

MAX_DERIVED_NAME_CHARACTERS: Final = 48
_SHELLS: Final = frozenset({"bash", "sh", "zsh"})


@dataclass(frozen=True)
class Submission:
    """A validated job specification and its code package, ready to be submitted."""

    document: Json
    package: Package | None
    notes: Sequence[str] = ()
    """Messages to show to the user."""

    def notes_on(self, job: types.JobView) -> list[str]:
        """Return notes for the user on the submitted job's placement and initial files."""
        spec = job.get("spec", {})
        granted = spec.get("resources", {})
        is_asked = asks_for_one_node(self.document)
        if is_asked and granted.get("workers", 1) > 1 and not granted.get("one_node"):
            return [MAY_SPREAD]
        if spec.get("continues"):
            return [f"It begins with the files of job {spec['continues']}."]
        if spec.get("after"):
            files = ", and begins with its files" if spec.get("script") else ""
            return [f"It starts once job {spec['after']} has completed{files}."]
        if old := self.document.get("continues"):
            return [f"Job {old} has no files, so this one begins with its code alone."]
        return []

    async def notes_on_gpus(self, client: AsyncClient) -> list[str]:
        """Return a warning if the job is a script that does not mention GPUs although the cluster has some."""
        document = self.document
        names = VISIBLE_GPUS in document.get("env", ()) or VISIBLE_GPUS in document.get(
            "secrets", ()
        )
        if (
            not document.get("script")
            or names
            or "gpus_per_worker" in document.get("resources", ())
        ):
            return []
        try:
            nodes = (await client.nodes())["nodes"]
        except DistroMLError:
            return []  # the job's log has the same warning
        return [NO_GPUS_ASKED] if any(node.get("gpus") and node["slots"] for node in nodes) else []

    async def send(self, client: AsyncClient) -> types.JobView:
        """Upload the code and submit. Returns the new job."""
        try:
            return await self._send_once(client)
        except CodeMissing:  # the nodes that held the code were lost after the upload
            return await self._send_once(client)

    async def _send_once(self, client: AsyncClient) -> types.JobView:
        code = {"code": await client.upload_code(self.package)} if self.package else {}
        try:
            return await client.submit(self.document | code)
        except InvalidSpec as error:
            if error.field != "resources.one_node" or not self._has_nodes_1:
                raise
        # Clusters below level 8 reject ``one_node`` but accept ``nodes: 1``. ``notes_on`` warns that ranks may spread.
        resources = dict(self.document["resources"])
        resources.pop("one_node", None)
        return await client.submit(self.document | code | {"resources": resources})

    @property
    def _has_nodes_1(self) -> bool:
        return bool(self.document.get("resources", {}).get("nodes") == 1)


def with_shorthands_expanded(document: Mapping[str, Any]) -> Json:
    """Convert the shorthands in a specification to the forms that the API requires.

    Users may write a command as a list, a one-item list as a string, and a variable as a boolean or number.
    """
    plain: Json = with_plain_tags(dict(document))
    for field in ("script", "on_restart"):
        if isinstance(words := plain.get(field), list | tuple):
            plain[field] = shlex.join(_word(word, field) for word in words)
    for field in ("keep", "secrets", "mounts"):
        if isinstance(plain.get(field), str):
            plain[field] = [plain[field]]
    if isinstance(variables := plain.get("env"), Mapping):
        plain["env"] = {name: _word(value, f"env.{name}") for name, value in variables.items()}
    return plain


def with_nodes(resources: Mapping[str, Any], nodes: int) -> Json:
    """Return ``resources`` with the ``nodes`` option applied. Unlike the default, an explicit 1 means only one node."""
    others = {name: value for name, value in resources.items() if name != "one_node"}
    return others | {"nodes": nodes} | ({"one_node": True} if nodes == 1 else {})


def _word(value: object, field: str) -> str:
    if not isinstance(value, str | int | float | os.PathLike):
        raise InvalidSpec(
            f"{field}: {value!r} is neither text nor a number; put it in quotes.", field=field
        )
    if isinstance(value, PurePath):
        return value.as_posix()
    return str(value).lower() if isinstance(value, bool) else str(value)


def validated(document: Json) -> JobSpec:
    """Validate a document and convert it to a ``JobSpec``, assuming that a script has code unless it says otherwise."""
    return convert_spec({"code": ".", **document} if document.get("script") else document)


def prepare(
    described: Mapping[str, Any], beside: Path = Path(), *, package: Package | None = None
) -> Submission:
    """Validate a job specification, translate its launcher and pack its code.

    Args:
        described: a specification whose ``code`` is a directory, the name of previously uploaded code, or None for no
            code. Without that field, a script's code is the current directory, or ``beside`` if the script exists only
            there.
        beside: the directory of the specification file, against which a relative ``code`` is resolved.
        package: the code, if it is already packed.

    Raises:
        InvalidSpec: a field is invalid, the code exceeds a limit, a file that the job names is not uploaded, or a path
            leaves the working directory.
    """
    document = with_shorthands_expanded(described)
    if project := default_project():
        document.setdefault("project", project)
    if not document.get("script"):
        return _with_code(document, beside, package, [])
    from distroml.client.code import launcher_notes  # imported late: rarely needed
    from distroml.spec.frameworks.launchers import is_wrapped, without_launcher

    # in_place requires several workers, but their number may appear only in the launcher's options.
    validated(document | {"in_place": False})
    typed = command_of(document["script"])
    translated, notes = without_launcher(document, os.environ, validate=validated)
    try:
        submission = _with_code(translated, beside, package, notes)
    except InvalidSpec as error:
        if not is_wrapped(typed):
            raise
        # A wrapper command may resolve paths differently, so submit the command untranslated. The node translates it
        # without checking for the files.
        if defaults := {
            name: value for name, value in os.environ.items() if name.startswith("PET_")
        }:
            document["env"] = defaults | document.get("env", {})
        submission = _with_code(document, beside, package, [*notes, error.detail])
    more = launcher_notes.notes_on(typed, translated, submission.package, os.environ)
    return replace(submission, notes=[*submission.notes, *more])


def _with_code(
    document: Json, beside: Path, package: Package | None, notes: list[str]
) -> Submission:
    """Pack a job's code, and rewrite its paths to point into the package.

    ``beside`` is the directory of the specification file.
    """
    spec = validated(document)
    words = command_of(spec.script or "")
    at = _script_index(words)
    if words:
        document.setdefault("name", job_name(_title(words, at)))
    if spec.code is not None and is_name(spec.code):
        return Submission(document, None, notes)
    package = package or _packed(document, beside, "." if at is None else words[at])
    document.pop("code", None)  # the code's name is known only after the upload
    if at is not None:
        words[at] = _on_nodes(words[at], package, "script", is_program=at == 0)
        document["script"] = shlex.join(words)
        if words[at].startswith("/") and package:
            notes.append(f"{words[at]} is not part of the code, so each node must have it.")
    if package and windows.is_here():
        notes += _line_endings(package, None if at is None or python_command(words) else words[at])
    if spec.environment:
        document["environment"] = _on_nodes(spec.environment, package, "environment")
    if package and package.root.is_absolute():
        from distroml.client.code.paths import redirected  # imported late: rarely needed

        document, on_paths = redirected(document, package)
        notes += on_paths
    return Submission(document, package, notes + (package.notes() if package else []))


def _line_endings(package: Package, shell_script: str | None) -> list[str]:
    """Check shell scripts for CRLF line endings, and return a warning about the first one found.

    For the job's own script this is an error. Other scripts may never be run.
    """
    if shell_script and windows.has_crlf(package.root / shell_script):
        raise InvalidSpec(f"script: {windows.crlf_advice(shell_script)}", field="script")
    scripts = (entry.path for entry in package.tree.entries if entry.path.endswith(".sh"))
    first = next((path for path in scripts if windows.has_crlf(package.root / path)), None)
    return [windows.crlf_advice(first)] if first else []


def _packed(document: Json, beside: Path, script_file: str) -> Package | None:
    if document.get("code") is not None:
        return pack(beside / os.path.expanduser(document["code"]))
    if "code" in document or not document.get("script"):
        return None
    return pack(
        beside if os.path.exists(beside / script_file) and not os.path.exists(script_file) else "."
    )


def words_of(text: str) -> list[str]:
    """Split a command into words, unless it is the name of an existing file, which may contain spaces."""
    return [text] if os.path.exists(text) else command_of(windows.with_literal_backslashes(text))


def job_name(title: str) -> str:
    """Derive a valid job name from the name of a script or function."""
    name = re.sub(r"[^A-Za-z0-9._]+", "-", title)[:MAX_DERIVED_NAME_CHARACTERS]
    return name.strip("._-") or "job"


def _title(words: Sequence[str], script_index: int | None) -> str:
    python = python_command(words)
    if python and python.mode == "m" and python.words:
        return python.words[0]
    return Path(words[script_index or 0]).stem


def _script_index(words: Sequence[str]) -> int | None:
    """Return the index of the script file in a command, or ``None`` if it cannot be determined locally."""
    if python := python_command(words):
        if not python.words:
            raise InvalidSpec(
                "script: Python is given nothing to run; name a file, as in 'python train.py'.",
                field="script",
            )
        at = None if python.mode else len(words) - len(python.words)
    elif len(words) > 1 and os.path.basename(words[0]) in _SHELLS:
        at = 1
    else:
        program = windows.with_slashes(words[0]) if words else ""
        at = 0 if "/" in program or program.endswith((".py", ".sh")) else None
    return None if at is None or words[at].startswith("-") else at


def _on_nodes(typed: str, package: Package | None, field: str, *, is_program: bool = False) -> str:
    """Convert the path that the user ``typed`` to the path by which ranks find the file.

    The result is relative if the file is uploaded, so that the ranks use that copy.
    """
    is_absolute = typed.startswith("/")
    if package is None:
        windows.check_not_on_a_drive(typed, field)
        if is_absolute:
            return typed
        raise InvalidSpec(
            f"{field}: no code is uploaded, so the nodes do not have {typed}. Send the code, or give an absolute path that all "
            "nodes have.",
            field=field,
        )
    if windows.is_here() and not package.has(package.path_of(typed) or ""):
        windows.check_not_on_a_drive(typed, field)
        if is_absolute:  # Windows would resolve it against the current drive
            return typed
    file = package.root / windows.with_slashes(typed)
    # Try the resolved path too: with symlinks, only one of the two may be in the package.
    spellings = (file, Path(os.path.realpath(file.parent), file.name))
    paths = [Path(os.path.relpath(spelling, package.root)).as_posix() for spelling in spellings]
    for path in paths:
        if path == "." or package.has(path):
            return f"./{path}" if is_program else path
    if is_absolute and (paths[-1].startswith("../") or package.why_left_out(paths[-1])):
        return typed
    raise InvalidSpec(f"{field}: {_why_missing(paths[0], package)}", field=field)


def _why_missing(path: str, package: Package) -> str:
    if not os.path.exists(package.root / path):
        paths = [entry.path for entry in package.tree.entries]
        elsewhere = [other for other in paths if os.path.basename(other) == os.path.basename(path)]
        close = elsewhere or difflib.get_close_matches(path, paths, n=1, cutoff=0.8)
        perhaps = f" (perhaps {close[0]} was meant)" if close else ""
        return f"there is no file {path} in {package.root}{perhaps}. Correct the name, or submit from the directory that has it."
    reason = package.why_left_out(path)
    if reason is None:
        return f"{path} is outside of {package.root}, which is what is uploaded. Submit from a directory that has all of the code."
    can_come_back = reason in (Reason.GIT, Reason.IGNORE_FILE)
    advice = f"Add the line '!/{path}' to {IGNORE_FILE}" if can_come_back else "Move it elsewhere"
    return f"{path} is left out of the code ({reason}). {advice}."
