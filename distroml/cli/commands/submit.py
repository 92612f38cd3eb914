"""``distroml submit``: submit a command or a specification file as a job."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.commands.tracking import tracking_fields
from distroml.cli.context import Context, Ctx, print_json, print_json_line
from distroml.cli.durations import parse_duration
from distroml.cli.selectors import Repeated, Switch
from distroml.cli.specfile import read_spec
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient, Json
from distroml.client.submission import Submission, prepare
from distroml.common.text.quantities import parse_size
from distroml.errors import InvalidRequest
from distroml.model.trees import is_name

if TYPE_CHECKING:
    from distroml.client import types


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Options:
    """The options shared by ``submit`` and ``resubmit``.

    Args:
        script: the command that each worker runs, as one argument; the same as writing it after --.
        workers: number of ranks.
        min_workers: minimum number of ranks to run with when slots are scarce.
        nodes: number of nodes to spread a script's ranks over; 1: never more than one; default: as few as possible.
        node_selector: labels that its nodes must have, such as gpu=a100 or 'zone in (a,b)'; may be repeated.
        pack: zone, rack or switch: use as few of these as possible.
        spread: zone, rack or switch: spread the ranks evenly over these.
        require_topology: wait rather than be packed into more than one, or spread with more than half of the ranks in one.
        gpus_per_worker: 1: each worker gets a GPU of its own.
        gpu_model: words that the model of those GPUs must have, such as A100; 'distroml gpus' lists them.
        memory: memory limit per worker, such as 8GiB.
        cpus: CPU time limit per worker, in CPUs.
        name: job name; default: the script's name.
        project: the job's project; default: DISTROML_PROJECT.
        tag: NAME or NAME=VALUE to find the job by; may be repeated.
        group: a name that related jobs share.
        notes: free text about the job.
        webhook: URL to notify when the job ends, fails or recovers.
        track: mlflow=URL, wandb=PROJECT or tensorboard=DIRECTORY, to report the job to; may be repeated.
        code: directory to upload; default for a script: the current one.
        no_code: upload no files; the script is already on the nodes.
        env: NAME=value for the workers, or NAME to pass its local value; may be repeated.
        secret: name of a secret that the nodes have; may be repeated.
        environment: requirements, project, lock or conda file whose packages the nodes install.
        python: a version such as 3.12, or the path of an interpreter on the nodes.
        image: container image to run in, with the nodes' Podman.
        mount: SOURCE[:TARGET][:ro], a path of the nodes that the container sees; may be repeated.
        on_restart: arguments that are added once the script has saved something, such as --resume.
        in_place: a script of Trainer, Lightning or Accelerate loses no step in a failure: survivors keep their processes.
        max_restarts: consecutive failures without progress before the job fails.
        time_limit: time after which the job is asked to end, such as 2h.
        backfill: start out of turn if the time limit ends it before the jobs ahead can start; default: if nodes have a zone, rack or switch.
        hang_limit: time without progress after which the job restarts, such as 30m; default: the nodes decide.
        after: id, id prefix or name of a job that has to complete first; a script starts with its files.
        keep: pattern of the output files that survive the loss of their node; may be repeated; default: all.
        standby: keep a standby process for each rank, ready for a failure (the default); uses more memory.
        overrides: field=value, such as hyperparameters.lr=0.01; may be repeated.
        follow: follow the job until it finishes (the default for a command); Ctrl-C leaves it running.
        detach: return once it is submitted (the default for a file).
        dry_run: validate it locally and print its specification; submit nothing.
    """

    script: str | None = None
    workers: int | None = None
    min_workers: int | None = None
    nodes: int | None = None
    node_selector: Annotated[Repeated, Parameter(name=("--node-selector", "--selector"))] = None
    pack: str | None = None
    spread: str | None = None
    require_topology: Annotated[bool | None, Parameter(negative="--prefer-topology")] = None
    gpus_per_worker: int | None = None
    gpu_model: str | None = None
    memory: str | None = None
    cpus: float | None = None
    name: str | None = None
    project: str | None = None
    tag: Repeated = None
    group: str | None = None
    notes: str | None = None
    webhook: str | None = None
    track: Repeated = None
    code: str | None = None
    no_code: Switch = False
    env: Repeated = None
    secret: Repeated = None
    environment: str | None = None
    python: str | None = None
    image: str | None = None
    mount: Repeated = None
    on_restart: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None
    in_place: Annotated[bool | None, Parameter(negative="--no-in-place")] = None
    max_restarts: int | None = None
    time_limit: str | None = None
    backfill: Annotated[bool | None, Parameter(negative="--no-backfill")] = None
    hang_limit: str | None = None
    after: str | None = None
    keep: Repeated = None
    standby: Annotated[bool | None, Parameter(negative="--no-standby")] = None
    overrides: Annotated[list[str] | None, Parameter(name="--set")] = None
    follow: Switch = False
    detach: Annotated[Switch, Parameter(name=("--detach", "-d"))] = False
    dry_run: Switch = False

    def applied_to(self, spec: str | None, base: Json) -> Json:
        """Apply these options to a job specification, and return the validated document.

        The specification is read from the file ``spec``, or is ``base`` if there is no file.
        """
        if self.follow and self.detach:
            raise InvalidRequest("Give either --follow or --detach.")
        options = {
            "resources.workers": self.workers,
            "resources.min_workers": self.min_workers,
            "resources.memory_bytes": _memory_bytes(self.memory),
            "resources.gpus_per_worker": self.gpus_per_worker,
            "resources.gpu_model": self.gpu_model,
            "resources.cpus": self.cpus,
            "node_selector": ",".join(self.node_selector) if self.node_selector else None,
            "topology.pack": self.pack,
            "topology.spread": self.spread,
            "topology.required": self.require_topology,
            "name": self.name,
            "project": self.project,
            "group": self.group,
            "notes": self.notes,
            "webhook": self.webhook,
            "secrets": self.secret,
            "environment": self.environment,
            "python": self.python,
            "image": self.image,
            "mounts": self.mount,
            "on_restart": self.on_restart,
            "in_place": self.in_place,
            "max_restarts": self.max_restarts,
            "time_limit_s": _whole_seconds(self.time_limit),
            "backfill": self.backfill,
            "hang_limit_s": _seconds(self.hang_limit),
            "after": self.after,
            "keep": self.keep,
            "standby": self.standby,
        }
        fields: Json = {path: value for path, value in options.items() if value is not None}
        fields |= _variables(self.env or ()) | _code(self.code, no_code=self.no_code)
        fields |= tracking_fields(self.track or ())
        if self.script is not None and "script" not in base:
            fields["script"] = self.script
        return read_spec(
            spec, self.overrides or (), fields, self.tag or (), nodes=self.nodes, base=base
        )


NO_OPTIONS = Options()


def submit(
    spec: Annotated[str | None, Parameter(name="SPEC")] = None,
    /,
    *,
    options: Options = NO_OPTIONS,
    ctx: Ctx,
) -> int:
    """Submit a job.

    Args:
        spec: file (.json, .yaml, .toml) or - for stdin; options override its fields.
    """
    if spec is None and options.script is None:
        raise InvalidRequest(
            "Specify what to submit: 'distroml submit -- python train.py', or 'distroml submit job.yaml'."
        )
    submission = prepare(options.applied_to(spec, {}), Path(spec or "").parent)
    return send(submission, options, ctx, is_command=options.script is not None)


def send(submission: Submission, options: Options, ctx: Context, *, is_command: bool) -> int:
    """Submit a job, follow it if the options call for that, and return the exit code.

    A job given as a command (``is_command``) is followed by default. A dry run only prints the specification.
    """
    for line in submission.notes:
        note(line)
    if options.dry_run:
        print_json(submission.document)
        return 0
    stays = options.follow or (is_command and not options.detach)
    return ctx.run(lambda client: _send(client, submission, stays=stays, as_json=ctx.json))


async def _send(client: AsyncClient, submission: Submission, *, stays: bool, as_json: bool) -> int:
    job = await submission.send(client)
    if as_json:
        (print_json_line if stays else print_json)(job)
    else:
        say(f"Submitted job {job['job_id']} ({job['name']}): {job['status']}")
    for line in (*submission.notes_on(job), *await submission.notes_on_gpus(client)):
        note(line)
    if not stays:
        await _warn_if_unschedulable(client, job)  # a followed job prints why it waits
        return 0
    # Imported late, so that a job that is not followed is submitted sooner.
    from distroml.cli.commands.logs import follow_script
    from distroml.cli.commands.watch import watch_job

    show = follow_script if submission.document.get("script") else watch_job
    return await show(client, job, as_json=as_json)


async def _warn_if_unschedulable(client: AsyncClient, job: types.JobView) -> None:
    spec = job.get("spec", {})
    has_constraints = (
        spec.get("node_selector")
        or spec.get("secrets")
        or spec.get("image")
        or spec.get("topology", {}).get("required")
    )
    if job["status"] == "QUEUED" and has_constraints:
        from distroml.cli.unschedulable import warning_for  # imported late: rarely needed

        if warning := await warning_for(client, job):
            note(warning)


def _variables(arguments: Sequence[str]) -> Json:
    """Convert ``--env`` arguments to specification fields, keyed by dotted path."""
    fields = {}
    for text in arguments:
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


def _seconds(hang_limit: str | None) -> float | None:
    return None if hang_limit is None else parse_duration(hang_limit, "--hang-limit")


def _whole_seconds(time_limit: str | None) -> int | None:
    return None if time_limit is None else round(parse_duration(time_limit, "--time-limit"))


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
