"""``distroml submit``: a command or a file becomes a job."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from distroml.cli.choosing import Repeated, Switch
from distroml.cli.context import Ctx, print_json, print_json_line
from distroml.cli.logs import follow_script
from distroml.cli.specfile import read_spec
from distroml.cli.terminal import note, say
from distroml.cli.tracking import tracking_fields
from distroml.cli.watch import watch_job
from distroml.client import AsyncClient, Json
from distroml.client.submission import Submission, prepare
from distroml.errors import InvalidRequest
from distroml.text.quantities import parse_size
from distroml.trees import is_name


def submit(
    spec: Annotated[str | None, Parameter(name="SPEC")] = None,
    /,
    *,
    script: str | None = None,
    workers: int | None = None,
    min_workers: int | None = None,
    nodes: int | None = None,
    memory: str | None = None,
    cpus: float | None = None,
    name: str | None = None,
    project: str | None = None,
    tag: Repeated = None,
    group: str | None = None,
    notes: str | None = None,
    webhook: str | None = None,
    track: Repeated = None,
    code: str | None = None,
    no_code: Switch = False,
    env: Repeated = None,
    secret: Repeated = None,
    environment: str | None = None,
    on_restart: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None,
    max_restarts: int | None = None,
    keep: Repeated = None,
    standby: Annotated[bool | None, Parameter(negative="--no-standby")] = None,
    overrides: Annotated[list[str] | None, Parameter(name="--set")] = None,
    follow: Switch = False,
    detach: Annotated[Switch, Parameter(name=("--detach", "-d"))] = False,
    dry_run: Switch = False,
    ctx: Ctx,
) -> int:
    """Submit a job.

    Args:
        spec: file (.json, .yaml, .toml) or - for stdin; options count more than its fields.
        script: the command that each worker runs, as one word; the same as writing it after --.
        workers: number of ranks.
        min_workers: fewest ranks to run with while slots are missing.
        nodes: over how many nodes the ranks of a script are spread; default: as few as possible.
        memory: limit of each worker, such as 8GiB.
        cpus: limit of each worker's processor time, in processors.
        name: of the job; default: that of the script.
        project: that the job belongs to; default: DISTROML_PROJECT.
        tag: NAME or NAME=VALUE to find the job by; may be repeated.
        group: a name that related jobs share.
        notes: free text about the job.
        webhook: URL that is told when the job ends, fails or recovers.
        track: mlflow=URL, wandb=PROJECT or tensorboard=DIRECTORY, which follows the job; may be repeated.
        code: directory that goes along; default for a script: the current one.
        no_code: send no files; the nodes have the script.
        env: NAME=value for the workers, or NAME for the value that it has here; may be repeated.
        secret: name of a secret that the nodes have; may be repeated.
        environment: requirements or lock file whose packages the nodes install.
        on_restart: arguments that are added once the script has saved something, such as --resume.
        max_restarts: failures in a row without progress before the job fails.
        keep: pattern of the written files that survive their node; may be repeated; default: all.
        standby: keep a second process of each rank ready for a failure (the default); it costs memory.
        overrides: field=value, such as hyperparameters.lr=0.01; may be repeated.
        follow: stay until it is finished (the default for a command); Ctrl-C leaves it running.
        detach: return once it is submitted (the default for a file).
        dry_run: check it on this machine and print its specification; send nothing.
    """
    if spec is None and script is None:
        raise InvalidRequest(
            "Say what to submit: 'distroml submit -- python train.py', or 'distroml submit job.yaml'."
        )
    if follow and detach:
        raise InvalidRequest("Give either --follow or --detach.")
    options = {
        "script": script,
        "resources.workers": workers,
        "resources.min_workers": min_workers,
        "resources.nodes": nodes,
        "resources.memory_bytes": _memory_bytes(memory),
        "resources.cpus": cpus,
        "name": name,
        "project": project,
        "group": group,
        "notes": notes,
        "webhook": webhook,
        "secrets": secret,
        "environment": environment,
        "on_restart": on_restart,
        "max_restarts": max_restarts,
        "keep": keep,
        "standby": standby,
    }
    fields: Json = {path: value for path, value in options.items() if value is not None}
    fields |= _variables(env or ()) | _code(code, no_code=no_code) | tracking_fields(track or ())
    document = read_spec(spec, overrides or (), fields, tag or ())
    submission = prepare(document, Path(spec or "").parent)
    for line in submission.notes:
        note(line)
    if dry_run:
        print_json(submission.document)
        return 0
    stays = follow or (script is not None and not detach)
    return ctx.run(lambda client: _send(client, submission, stays=stays, as_json=ctx.json))


async def _send(client: AsyncClient, submission: Submission, *, stays: bool, as_json: bool) -> int:
    job = await submission.send(client)
    if as_json:
        (print_json_line if stays else print_json)(job)
    else:
        say(f"Submitted job {job['job_id']} ({job['name']}): {job['status']}")
    if not stays:
        return 0
    show = follow_script if submission.document.get("script") else watch_job
    return await show(client, job, as_json=as_json)


def _variables(given: Sequence[str]) -> Json:
    fields = {}
    for text in given:
        name, equals, value = text.partition("=")
        if not (name.isascii() and name.isidentifier()):
            raise InvalidRequest(
                f"--env takes NAME=value, with letters, digits and '_' in the name; not {name!r}."
            )
        if not equals and name not in os.environ:
            raise InvalidRequest(
                f"--env {name}: there is no such variable here; write {name}=value."
            )
        fields[f"env.{name}"] = value if equals else os.environ[name]
    return fields


def _memory_bytes(text: str | None) -> int | None:
    try:
        return None if text is None else parse_size(text)
    except ValueError as error:
        raise InvalidRequest(f"--memory: {error}.", field="--memory") from None


def _code(code: str | None, *, no_code: bool) -> Json:
    if code is None:
        return {"code": None} if no_code else {}
    if no_code:
        raise InvalidRequest("Give either --code or --no-code.")
    return {"code": code if is_name(code) else os.path.abspath(os.path.expanduser(code))}
