"""``distroml checkpoint``: manage checkpoints, and free the files of deleted jobs."""

from __future__ import annotations

import importlib
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

from cyclopts import Parameter

from distroml.cli.commands import states
from distroml.cli.commands.cursors import cursor_lines, show_places
from distroml.cli.context import (
    Ctx,
    JobReference,
    local_time,
    print_json,
    print_table,
    with_subcommands,
)
from distroml.cli.lookup import Use, find_file_owner, find_job
from distroml.cli.selectors import Project, Switch, chosen_project
from distroml.cli.terminal import note, say
from distroml.client import SAVE_TIMEOUT_S, AsyncClient, Json
from distroml.common.text.sizes import size
from distroml.errors import InvalidRequest, NotFound, StoreError, Unavailable

if TYPE_CHECKING:
    from distroml.client import types

_T = TypeVar("_T")

SAFETENSORS, TORCH = ".safetensors", ".pt"
MAX_SHOWN_TENSORS = 200

_NONE = "No checkpoint is committed yet. For what a script saves, see 'distroml files'."

checkpoint = with_subcommands("checkpoint")

Step = Annotated[int | None, Parameter(name="--step")]
RequiredStep = Annotated[int, Parameter(name="--step")]
JobOrDirectory = Annotated[
    str,
    Parameter(
        name="ID", help="job id, a unique prefix of one, a name, or a --state-dir of distroml-run"
    ),
]
Directory = Annotated[str, Parameter(name="DIR", help="a --state-dir of distroml-run")]


@checkpoint.command(name="list", sort_key=0)
def list_(job_id: JobOrDirectory, /, *, ctx: Ctx) -> int:
    """List a job's retained, committed checkpoints, or the states in a state directory."""
    if states.is_directory(job_id):
        return states.show(ctx, job_id)

    async def work(client: AsyncClient) -> types.CheckpointList:
        owner, _ = await find_file_owner(client, job_id)
        return await client.checkpoints(owner)

    page = ctx.run(work)
    if ctx.json:
        print_json(page)
    else:
        show_checkpoints(page)
    return 0


def show_checkpoints(page: types.CheckpointList) -> None:
    """Print the table of a job's checkpoints."""
    print_table(
        (
            "STEP",
            "EPOCH",
            "GENERATION",
            "SHARDS",
            "SIZE",
            "STATUS",
            "METRIC",
            "COMMITTED",
            "DIRECTORY",
        ),
        (
            (
                *(row.get(name) for name in ("step", "epoch", "generation", "shards")),
                size(row.get("size_bytes")),
                _status(row),
                _metric(row),
                local_time(row.get("committed_at")),
                row.get("directory"),
            )
            for row in page["checkpoints"]
        ),
        empty=_NONE,
        right=("STEP", "EPOCH", "GENERATION", "SHARDS", "SIZE", "METRIC"),
    )
    if (step := page.get("best_step")) is not None:
        say(f"Step {step} is the best checkpoint: it has the {page['best_by']}.")
    if (step := page.get("verified_step")) is not None:
        say(
            f"Step {step} is the last verified state: the job goes back to it if a recomputed step differs."
        )


@checkpoint.command(sort_key=1)
def show(job_id: JobOrDirectory, /, step: Step = None, *, ctx: Ctx) -> int:
    """Show a checkpoint's position in the data, its files and its tensors.

    Args:
        step: the checkpoint's step; default: the newest committed one.
    """
    if states.is_directory(job_id):
        return states.show(ctx, job_id, step)
    detail = ctx.run(_with_step(job_id, step, AsyncClient.checkpoint))
    if ctx.json:
        print_json(detail)
        return 0
    for name, value in (
        ("job", detail["job_id"]),
        ("step", detail["step"]),
        ("status", f"{_status(detail)} {detail['reason']}".strip()),
        ("store", f"{detail['store']} {detail['directory']}"),
        ("manifest", f"{detail['manifest']} {detail['manifest_sha256']}"),
        ("size", size(detail["size_bytes"])),
        ("metric", _metric(detail)),
        ("ranks", f"{detail['world_size']} ({detail['strategy']}, {detail['backend']})"),
        *cursor_lines(detail),
        ("refers to", ", ".join(detail["refers_to"]) or "-"),
    ):
        say(f"{name:<12} {value}")
    say()
    show_places(detail)
    print_table(
        ("FILE", "SIZE", "SHA-256"),
        ((row["file"], size(row["size_bytes"]), row["header_sha256"]) for row in detail["files"]),
        empty="No files.",
        right=("SIZE",),
    )
    say()
    print_table(
        ("TENSOR", "TYPE", "SHAPE", "SIZE", "FILE"),
        (
            (row["name"], row["dtype"], str(row["shape"]), size(row["length"]), row["file"])
            for row in detail["tensors"][:MAX_SHOWN_TENSORS]
        ),
        empty="No tensors.",
        right=("SIZE",),
    )
    more = len(detail["tensors"]) - MAX_SHOWN_TENSORS
    if more > 0:
        note(f"There are {more} more tensors; see --json.")
    return 0


@checkpoint.command(sort_key=2)
def verify(job_id: JobOrDirectory, /, step: Step = None, *, ctx: Ctx) -> int:
    """Read every byte and compare it with what was committed; exits 74 if something differs.

    Args:
        step: verify only this step; default: all listed checkpoints, except those known to be corrupt.
    """
    if states.is_directory(job_id):
        return states.verify(ctx, job_id, step)

    async def work(client: AsyncClient) -> list[types.VerificationView]:
        owner, _ = await find_file_owner(client, job_id)
        page = await client.checkpoints(owner)
        steps = [r["step"] for r in page["checkpoints"] if r["status"] == "COMMITTED"]
        wanted = steps if step is None else [step]
        return [await client.verify_checkpoint(owner, wanted_step) for wanted_step in wanted]

    results = ctx.run(work)
    if ctx.json:
        print_json({"verified": results})
    else:
        print_table(
            ("STEP", "FILE", "SIZE", "RESULT"),
            (
                (
                    result["step"],
                    row["path"],
                    size(row["size_bytes"]),
                    row["problem"] or "as committed",
                )
                for result in results
                for row in result["files"]
            ),
            empty=_NONE,
            right=("STEP", "SIZE"),
        )
    bad = [str(result["step"]) for result in results if not result["ok"]]
    if bad:
        raise StoreError(f"Verification failed: checkpoint of step {', '.join(bad)}.")
    return 0


@checkpoint.command(sort_key=3)
def now(
    job_id: JobReference,
    /,
    *,
    wait: Annotated[bool, Parameter(negative="--no-wait", show_default=False)] = True,
    wait_s: float = SAVE_TIMEOUT_S,
    ctx: Ctx,
) -> int:
    """Have a running job save a checkpoint at its next step boundary.

    Args:
        wait: wait until it is committed (the default), or only request it.
        wait_s: timeout for waiting, in seconds.
    """

    async def work(client: AsyncClient) -> Mapping[str, Any]:
        job = await find_job(client, job_id, Use.STEER)
        if not wait:
            return await client.request_checkpoint(job["job_id"])
        return await client.checkpoint_now(job["job_id"], wait_s)

    try:
        response = ctx.run(work)
    except TimeoutError as error:
        raise Unavailable(str(error)) from None
    if ctx.json:
        print_json(response)
    elif wait:
        say(
            f"Step {response['step']} is committed: {size(response['size_bytes'])} in {response['directory']}."
        )
    else:
        say(f"Requested a checkpoint; the job had done {response['step']} steps.")
    return 0


@checkpoint.command(sort_key=4)
def export(
    job_id: JobOrDirectory,
    /,
    step: Step = None,
    *,
    output: Annotated[Path, Parameter(name=("-o", "--output"))],
    all: bool = False,
    dtype: Literal["float32", "bfloat16", "float16"] | None = None,
    merge: Switch = False,
    force: bool = False,
    ctx: Ctx,
) -> int:
    """Write a checkpoint's weights as one file that any tool can open, or the model in its framework's own form.

    For a job on a cluster, the node assembles the file in its data directory, and needs room for it there.

    Args:
        output: FILE.safetensors, or FILE.pt for torch.load(FILE, weights_only=True). For the frameworks huggingface and jax
            also a folder, and for tensorflow FILE.keras.
        step: the checkpoint's step; default: the newest committed one, or the best if the job has load_best_model_at_end or
            checkpointing.export_best.
        all: include the optimizer's tensors, under names that begin with 'optimizer.'.
        dtype: data type of the weights in a folder for from_pretrained; default: the one that they were trained in.
        merge: merge a LoRA adapter into its base model, and write the whole model.
        force: overwrite FILE if it exists.
    """
    options = {name: value for name, value in (("dtype", dtype), ("merge", merge)) if value}
    is_plain = output.suffix in (SAFETENSORS, TORCH)
    if is_plain and options:
        option = f"--{next(iter(options))}"
        raise InvalidRequest(f"{option} is for a folder, not for plain weights.", field=option)
    if all and not is_plain:
        raise InvalidRequest(f"--all is for {SAFETENSORS} and {TORCH}.", field="--all")
    is_kept = states.is_directory(job_id)
    if is_kept and (all or not is_plain):
        raise InvalidRequest(
            f"A state directory gives only its models' weights, as FILE{SAFETENSORS} or FILE{TORCH}.",
            field="--all" if all else "--output",
        )
    try:
        if is_kept:
            return _export_kept(ctx, job_id, step, output, force=force)
        if is_plain:
            result = _export_weights(ctx, job_id, step, output, everything=all, force=force)
        else:
            result = _export_model(ctx, job_id, step, output, options, force=force)
    except OSError as error:
        raise StoreError(f"{output} cannot be written: {error.strerror or error}.") from None
    ctx.show(
        result,
        f"Wrote {output}: step {result['step']} of job {result['job_id']}, {size(result['size_bytes'])}.",
    )
    return 0


def _export_kept(ctx: Ctx, place: str, step: int | None, output: Path, *, force: bool) -> int:
    """Export each model of a kept state as one file, and print a summary."""
    from distroml.cli import exporting

    exporting.check_files([output], force=force)
    rows: list[Json] = []
    with exporting.drafting(output) as (weights, first), ExitStack() as others:
        models = exporting.export_kept(place, step, weights.parent, note)
        paths = exporting.paths_for([model.name for model in models], output)
        exporting.check_files(paths, force=force)
        for model, path in zip(models, paths, strict=True):
            draft = first if path == output else others.enter_context(exporting.drafting(path))[1]
            if output.suffix == TORCH:
                _convert(model.path, draft)
                model.path.unlink()
            else:
                model.path.rename(draft)
            count = draft.stat().st_size
            rows.append({"model": model.name, "file": str(path), "size_bytes": count, "left_out": model.left_out})  # fmt: skip
    at = models[0].step
    ctx.show(
        {"state_dir": place, "step": at, "models": rows},
        *(f"Wrote {row['file']}: '{row['model']}' at step {at}, {size(row['size_bytes'])}." for row in rows),
    )  # fmt: skip
    return 0


def _export_model(
    ctx: Ctx, reference: str, step: int | None, output: Path, options: Json, *, force: bool
) -> Json:
    """Export a checkpoint in its framework's own format, and return a summary of the output."""
    from distroml.cli import exporting
    from distroml.common.decoders import convert
    from distroml.spec import JobSpec
    from distroml.spec.frameworks.exports import EXPORTERS, Export

    async def find(client: AsyncClient, job: str, at: int) -> tuple[str, int, Json]:
        return job, at, (await client.job(job))["spec"]

    job, at, spec = ctx.run(_with_step(reference, step, find, _step_to_export))
    framework = spec.get("framework", "pytorch")
    write = exporting.exporter_for(framework, output, list(options))
    exporting.check_replaceable(output, force=force)
    with exporting.drafting(output) as (weights, draft):
        job_spec = convert(spec, JobSpec)
        whole = EXPORTERS[framework].reads_optimizer(job_spec)
        ctx.run(
            lambda client: client.export_checkpoint(job, at, weights, everything=whole, values=True)
        )
        write(Export(job_spec, weights, draft, **options))
        count = sum(path.stat().st_size for path in exporting.files_of(draft))
    return {"job_id": job, "step": at, "file": str(output), "size_bytes": count}


def _export_weights(
    ctx: Ctx, reference: str, step: int | None, output: Path, *, everything: bool, force: bool
) -> Json:
    """Export a checkpoint's tensors as one safetensors or ``.pt`` file, and return a summary."""
    if output.exists() and not force:
        raise InvalidRequest(f"{output} exists; replace it with --force.", field="--output")
    fetched = output
    if output.suffix == TORCH:
        fetched = output.with_name(f".{output.name}.{secrets.token_hex(4)}{SAFETENSORS}")

    async def fetch(client: AsyncClient, job: str, at: int) -> Json:
        count = await client.export_checkpoint(job, at, fetched, everything=everything)
        return {"job_id": job, "step": at, "file": str(output), "size_bytes": count}

    try:
        result = ctx.run(_with_step(reference, step, fetch, _step_to_export))
        if fetched is not output:
            _convert(fetched, output)
            result["size_bytes"] = output.stat().st_size
    finally:
        if fetched is not output:
            fetched.unlink(missing_ok=True)
    return result


def _convert(source: Path, target: Path) -> None:
    """Convert a safetensors file to ``torch.save``'s format."""
    try:
        tensors = importlib.import_module("safetensors.torch").load_file(source)
        with target.open("wb") as file:  # with a path, torch hides the reason for a failure
            importlib.import_module("torch").save(tensors, file)
    except ImportError as error:
        raise InvalidRequest(
            f"Writing {TORCH} needs torch and safetensors on this machine ({error}); write {SAFETENSORS} instead.",
            field="--output",
        ) from None


@checkpoint.command(name="import", sort_key=5)
def import_(
    store: Annotated[
        str, Parameter(name="STORE", help="checkpoint store, in the format of checkpointing.store")
    ],
    /,
    *,
    job: str | None = None,
    verify: bool = False,
    project: str | None = None,
    from_project: str | None = None,
    ctx: Ctx,
) -> int:
    """Import the checkpoints in a store as those of finished jobs, to recover from a lost cluster.

    Args:
        job: only checkpoints of the job with this id.
        verify: read every byte first, and skip checkpoints that fail verification.
        project: only this project's jobs; jobs with no project recorded in the store are assigned to it.
        from_project: import only the jobs of this project, and assign them to --project.
    """
    response = ctx.run(
        lambda client: client.import_checkpoints(
            store, job=job, verify=verify, project=project, from_project=from_project
        )
    )
    if ctx.json:
        print_json(response)
        return 0
    rows = [
        (
            imported["job_id"],
            imported["run_id"],
            len(imported["steps"]),
            max(imported["steps"], default="-"),
            response.get("projects", {}).get(imported["job_id"], "-"),
            imported["problem"],
        )
        for imported in response["jobs"]
    ]
    print_table(
        ("JOB", "RUN", "CHECKPOINTS", "NEWEST", "PROJECT", "PROBLEM"),
        rows,
        empty=f"{store} has no checkpoints{f' of project {from_project!r}' if from_project else ''}.",
        right=("CHECKPOINTS", "NEWEST"),
    )
    for unusable in response["unusable"]:
        note(f"left out: {unusable['directory']}: {unusable['reason']}")
    for job_id in response.get("assumed", ()):
        note(
            f"{job_id}: its checkpoints name no project; '{response['projects'][job_id]}' was assumed"
        )
    return 0


@checkpoint.command(sort_key=7)
def leftovers(*, project: Project = None, ctx: Ctx) -> int:
    """List the files that deleted jobs left in stores. They count against their project's quota."""
    response = ctx.run(lambda client: client.leftovers(project=chosen_project(project)))
    if ctx.json:
        print_json(response)
        return 0
    rows = [
        (
            leftover["job_id"],
            leftover["name"],
            leftover["project"],
            size(leftover["size_bytes"]) if leftover["size_bytes"] else "being deleted",
            local_time(leftover["forgotten_at"]),
            leftover["store"],
            "evicted" if leftover.get("evicted") else "removed",
        )
        for leftover in response["leftovers"]
    ]
    print_table(
        ("JOB", "NAME", "PROJECT", "SIZE", "REMOVED", "STORE", "HOW"),
        rows,
        empty="No removed job has left files.",
        right=("SIZE",),
    )
    for dropped in response.get("dropped", ()):
        note(
            f"Project {dropped['project']}: the records of {dropped['jobs']:,} more were dropped at the cluster's limit, the "
            f"last on {local_time(dropped['last_at'])}. Their files ({size(dropped['size_bytes'])}) were left in their stores."
        )
    return 0


@checkpoint.command(sort_key=8)
def free(
    *job_ids: Annotated[
        str, Parameter(name="ID", help="ids of deleted jobs, from 'checkpoint leftovers'")
    ],
    everything: Annotated[Switch, Parameter(name="--all")] = False,
    project: Project = None,
    ctx: Ctx,
) -> int:
    """Permanently delete the files that deleted jobs left.

    Args:
        everything: the files of all removed and evicted jobs, in the projects where you may submit.
    """
    if bool(job_ids) == everything:
        raise InvalidRequest(
            "Name removed jobs, or pass --all; 'distroml checkpoint leftovers' lists them."
        )
    within = chosen_project(project)
    response = ctx.run(
        lambda client: client.free_leftovers(*job_ids, all=everything, project=within)
    )
    if ctx.json:
        print_json(response)
        return 0
    for job_id in response["in_use"]:
        note(f"{job_id} is kept: an active job starts from its files")
    count = len(response["jobs"])
    outlook = (
        "files in shared stores stay until an admin runs 'distroml restore confirm'"
        if response.get("awaits_confirmation")
        else "the files will be deleted shortly"
    )
    say(
        f"Freed {size(response['size_bytes'])} of {count} job{'' if count == 1 else 's'}; {outlook}."
    )
    return 0


@checkpoint.command(sort_key=6)
def rm(job_id: JobOrDirectory, /, step: RequiredStep, *, ctx: Ctx) -> int:
    """Delete a checkpoint and its files.

    Args:
        step: the checkpoint's step. An active job's newest checkpoint, and any that other jobs need, cannot be deleted.
    """
    if states.is_directory(job_id):
        return states.remove(ctx, job_id, step)

    async def work(client: AsyncClient) -> Json:
        job = await find_job(client, job_id, Use.DELETE)
        await client.remove_checkpoint(job["job_id"], step)
        return {"job_id": job["job_id"], "step": step}

    removed = ctx.run(work)
    ctx.show(
        removed,
        f"The checkpoint of step {step} of job {removed['job_id']} is removed; its files are marked for deletion.",
    )
    return 0


@checkpoint.command(sort_key=9)
def pin(directory: Directory, /, step: RequiredStep, *, ctx: Ctx) -> int:
    """Keep a state of distroml-run from being deleted, also while a run saves newer ones.

    Args:
        step: the state's step.
    """
    return states.pin(ctx, directory, step)


@checkpoint.command(sort_key=10)
def unpin(directory: Directory, /, step: RequiredStep, *, ctx: Ctx) -> int:
    """Let a run delete a pinned state again.

    Args:
        step: the state's step.
    """
    return states.unpin(ctx, directory, step)


def _newest_step(job_id: str, page: types.CheckpointList) -> int:
    steps = [row["step"] for row in page["checkpoints"] if row["status"] == "COMMITTED"]
    if not steps:
        raise NotFound(f"Job {job_id} has no committed checkpoint.")
    return max(steps)


def _step_to_export(job_id: str, page: types.CheckpointList) -> int:
    """Return the step of the best or the newest checkpoint, whichever the job asks to export.

    Unless the choice is obvious, it is explained on standard error.
    """
    newest, best, criterion = _newest_step(job_id, page), page.get("best_step"), page.get("best_by")
    if page.get("export_best") and best is not None:
        other = "" if best == newest else f" For the newest, add --step {newest}."
        note(f"Exporting the best checkpoint: step {best} has the {criterion}.{other}")
        return best
    if page.get("export_best"):
        note(
            f"Exporting the newest checkpoint: the job asks for the {criterion}, but none has a finite value of it."
        )
    elif best not in (None, newest):
        note(
            f"Exporting the newest checkpoint. For the one with the {criterion}, add --step {best}."
        )
    return newest


def _with_step(
    reference: str,
    step: int | None,
    action: Callable[[AsyncClient, str, int], Awaitable[_T]],
    default: Callable[[str, types.CheckpointList], int] = _newest_step,
) -> Callable[[AsyncClient], Awaitable[_T]]:
    """Return a coroutine function that resolves a job and runs ``action`` on one of its checkpoints.

    If ``step`` is ``None``, ``default`` chooses it from the job's checkpoints.
    """

    async def work(client: AsyncClient) -> _T:
        job_id, _ = await find_file_owner(client, reference)
        if step is not None:
            return await action(client, job_id, step)
        return await action(client, job_id, default(job_id, await client.checkpoints(job_id)))

    return work


def _status(row: types.CheckpointView) -> str:
    return f"{row.get('status')}{', not finite' if row.get('finite') is False else ''}"


def _metric(row: types.CheckpointView) -> str:
    value: float | str | None = row.get("metric")
    if value is None:
        value = row.get("metric_not_finite")  # a string that float() parses
    return "-" if value is None else f"{float(value):.6g}"
