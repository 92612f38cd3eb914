"""Building the specification of a job that continues a finished script job, for the CLI and the Python API."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from distroml.client.asynchronous import Json
from distroml.client.submission import Submission, prepare
from distroml.common.decoders import decode_json
from distroml.errors import Conflict, InvalidSpec
from distroml.model import TERMINAL
from distroml.model.datasets.task_jobs import PROGRAM
from distroml.spec import JobSpec
from distroml.spec.frameworks.launchers import without_launcher
from distroml.spec.scripts import command_of

if TYPE_CHECKING:
    from distroml.client import types

_LAYOUT: Final = ("workers", "min_workers", "nodes", "one_node")
"""The resource fields that a launcher with a rank count determines, even through options that it omits."""


def inherited(job: types.JobView, command: str | None, *, same_code: bool) -> Json:
    """Return the specification of a job that continues ``job``, before any options are applied.

    Args:
        command: a replacement command, additional arguments if it starts with ``-``, or None to keep the job's.
        same_code: reuse the job's code instead of the current directory. A job without code never gets any.

    Raises:
        InvalidSpec: the job is not a user's script.
        Conflict: the job has not finished.
    """
    _check(job)
    defaults = _plain(JobSpec())
    document = _without(job["spec"] | _labels(job), defaults)
    document["resources"] = _without(job["spec"]["resources"], defaults["resources"])
    # The cluster carries ``after`` over itself if the old job never received its predecessor's files.
    document.pop("after", None)
    document |= {"name": job["name"], "project": job["project"], "continues": job["job_id"]}
    if document.setdefault("code", None) is not None and not same_code:
        del document["code"]
    if command is None:
        return document
    if adds_arguments(command):
        return document | {"script": f"{document['script'].rstrip()} {command}"}
    return _with_command(document, command)


def adds_arguments(command: str) -> bool:
    """Return whether ``command`` is a list of additional arguments rather than a whole command."""
    return command.startswith("-")


def prepare_again(described: Mapping[str, Any], how_same_code: str) -> Submission:
    """Prepare a resubmission as ``prepare`` does, adding a note on which command and code will run.

    Args:
        described: the specification of the new job.
        how_same_code: the option that keeps the old job's code, as messages should spell it.
    """
    try:
        submission = prepare(described)
    except InvalidSpec as error:
        if "code" in described or error.field not in ("script", "environment", "code"):
            raise
        raise InvalidSpec(
            f"{error.detail} The current directory is uploaded, unless {how_same_code} keeps the job's code.",
            field=error.field,
        ) from None
    if submission.package is not None:
        code = f"the code in {submission.package.root} as it is now; {how_same_code} keeps the job's code"
    elif submission.document.get("code") is not None:
        code = "the code that was sent before"
    else:
        code = "no code: the nodes have the script"
    runs = f"It runs {shlex.join(command_of(submission.document['script']))}, with {code}."
    return replace(submission, notes=[runs, *submission.notes])


def _check(job: types.JobView) -> None:
    job_id, script = job["job_id"], job["spec"].get("script")
    named = f"Job {job_id} ({job['name']})"
    if script is None:
        raise InvalidSpec(
            f"{named} runs no script, so it has no files to continue with. Resume from its checkpoint: "
            f"distroml submit SPEC --set init_from.job={job_id}"
        )
    if script.startswith(PROGRAM):
        raise InvalidSpec(
            f"{named} works on a dataset; repeat the 'distroml dataset' command that began it."
        )
    if job["status"] not in TERMINAL:
        raise Conflict(
            f"{named} is {job['status']}, and only an ended job can be continued. End it with 'distroml stop {job_id}', "
            f"or let a job follow it with 'distroml submit --after {job_id}'."
        )


def _labels(job: types.JobView) -> Json:
    """Return a job's current tags, notes and group. Its specification has only the submitted ones."""
    return {name: job[name] for name in ("tags", "notes", "group")}


def _plain(spec: JobSpec) -> Json:
    plain: Json = decode_json(msgspec.json.encode(spec))
    return plain


def _without(fields: Json, defaults: Json) -> Json:
    """Drop the fields that have their default values, which would conflict with a launcher if explicit."""
    return {name: value for name, value in fields.items() if value != defaults.get(name)}


def _with_command(document: Json, command: str) -> Json:
    """Replace a job's command, dropping old fields that the new one sets, as ``torchrun --nproc-per-node 4`` does."""
    fields = _fields_set_by(
        command, document["resources"].get("workers", JobSpec().resources.workers)
    )
    replaced = _LAYOUT if "workers" in fields.get("resources", ()) else ()
    changed: dict[str, Any] = document | {"script": command}
    for section, names in (("resources", replaced), ("env", fields.get("env", ()))):
        if section in changed:
            changed[section] = {
                name: value for name, value in changed[section].items() if name not in names
            }
    if "max_restarts" in fields:
        changed.pop("max_restarts", None)
    return changed


def _fields_set_by(command: str, workers: int) -> Json:
    """Return the job fields that a command's launcher sets. Launcher errors are left for ``prepare`` to report."""
    command_of(command)
    with contextlib.suppress(InvalidSpec):
        return without_launcher({"script": command})[0]
    with contextlib.suppress(InvalidSpec):  # the launcher may need the job's worker count
        fields = without_launcher({"script": command, "resources": {"workers": workers}})[0]
        del fields["resources"]["workers"]
        return fields
    return {}
