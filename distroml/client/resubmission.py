"""From an ended script job to the description of one that continues it, for the command line and Python alike."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from distroml.client.asynchronous import Json
from distroml.client.submission import Submission, prepare
from distroml.errors import Conflict, InvalidSpec
from distroml.model import TERMINAL
from distroml.model.datasets.task_jobs import PROGRAM
from distroml.spec import JobSpec
from distroml.spec.frameworks.launchers import without_launcher
from distroml.spec.scripts import command_of

if TYPE_CHECKING:
    from distroml.client import types

_LAYOUT: Final = ("workers", "min_workers", "nodes", "one_node")
"""A launcher that is given a number of ranks decides all of these resources, also by the options that it lacks."""


def inherited(job: types.JobView, command: str | None, *, same_code: bool) -> Json:
    """The description of a job that continues ``job``, before any option has changed it.

    Args:
        command: replaces the job's; one that begins with ``-`` is arguments to add to that. None: the job's.
        same_code: the job's code, in place of the current directory. A job without code always stays without.

    Raises:
        InvalidSpec: the job is no script of a user's.
        Conflict: it has not ended.
    """
    _check(job)
    defaults = _plain(JobSpec())
    document = _without(job["spec"] | _labels(job), defaults)
    document["resources"] = _without(job["spec"]["resources"], defaults["resources"])
    # The cluster passes ``after`` on where the job has never got the files of that one.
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
    """Whether it is further arguments, and no whole command."""
    return command.startswith("-")


def prepare_again(described: Mapping[str, Any], how_same_code: str) -> Submission:
    """As ``prepare``, and the first notes say what runs.

    Args:
        how_same_code: how its user asks for the code of the old job.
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
    """As they are now: the specification has those that it was submitted with."""
    return {name: job[name] for name in ("tags", "notes", "group")}


def _plain(spec: JobSpec) -> Json:
    plain: Json = msgspec.json.decode(msgspec.json.encode(spec))
    return plain


def _without(fields: Json, defaults: Json) -> Json:
    """A default that is spelt out would contradict a launcher."""
    return {name: value for name, value in fields.items() if value != defaults.get(name)}


def _with_command(document: Json, command: str) -> Json:
    """Without the old fields that the new command sets, as ``torchrun --nproc-per-node 4`` does."""
    said = _fields_set_by(
        command, document["resources"].get("workers", JobSpec().resources.workers)
    )
    replaced = _LAYOUT if "workers" in said.get("resources", ()) else ()
    changed = document | {"script": command}
    for section, names in (("resources", replaced), ("env", said.get("env", ()))):
        if section in changed:
            changed[section] = {n: one for n, one in changed[section].items() if n not in names}
    if "max_restarts" in said:
        changed.pop("max_restarts", None)
    return changed


def _fields_set_by(command: str, workers: int) -> Json:
    """The fields that a command sets. What is wrong with it is left for ``prepare`` to say."""
    command_of(command)
    with contextlib.suppress(InvalidSpec):
        return without_launcher({"script": command})[0]
    with contextlib.suppress(InvalidSpec):  # it leaves the number of workers to the job
        said = without_launcher({"script": command, "resources": {"workers": workers}})[0]
        del said["resources"]["workers"]
        return said
    return {}
