"""``distroml replay``: recompute a past step of a job on this machine."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.context import Ctx, JobReference
from distroml.cli.lookup import find_job
from distroml.cli.terminal import note
from distroml.client import AsyncClient
from distroml.errors import StoreError
from distroml.sdk.replay import choosing, computing
from distroml.sdk.replay.fetching import Fetcher, ReplayOptions

if TYPE_CHECKING:
    from distroml.client import types


def replay(
    job_id: JobReference,
    /,
    *,
    step: int,
    from_step: Annotated[int | None, Parameter(name="--from")] = None,
    pdb: bool = False,
    code: Path | None = None,
    dataset: list[str] | None = None,
    trust: bool = False,
    ctx: Ctx,
) -> int:
    """Compute a past step on this machine, compare it with the job's record, and name the first sample and layer that are not finite.

    It runs the job's code with all of your rights, and changes nothing of the job. The exit code is 0 if it matches the record, and 1 if it
    differs, has nothing to compare with, or ends with an error of that code.

    Args:
        step: the step to compute, counted from 1 as in metrics.
        from_step: begin at this checkpoint, or with 0 at the job's beginning; default: the newest one before the step.
        pdb: then open a debugger at the first value that is not finite, at the error, or else before train_step.
        code: take the job's code from this directory.
        dataset: NAME=PATH or NAME=URL, where a registered dataset's files are for this machine. May be repeated.
        trust: run the code of a job that somebody else has submitted.
    """
    options = ReplayOptions(step, from_step, code, dataset or ())

    async def fetch(client: AsyncClient) -> tuple[types.JobView, dict[str, str]]:
        job = await find_job(client, job_id)
        choosing.check_kind(job)
        computing.check_machine(job["spec"]["framework"])
        if not trust:
            choosing.check_trust(job, (await client.whoami())["name"])
        secrets = choosing.secrets_from(os.environ, job["spec"].get("secrets", ()))
        try:
            await Fetcher(client, job, options, directory, note).write_order()
        except OSError as error:
            raise StoreError(
                f"{directory} cannot be written: {error.strerror or error}. Set TMPDIR to a place with room for the job's checkpoints."
            ) from None
        return job, secrets

    with _scratch() as directory:
        job, secrets = ctx.run(fetch)
        if choosing.runs_own_code(job):
            note("The job's code now runs on this machine, with your rights.")
        report = computing.report(directory, secrets, job["spec"].get("entrypoint"))
        ctx.show(report, *report["summary"])
        if pdb:
            sys.stdout.flush()
            note("Computing it once more, for the debugger.")
            computing.debug(directory, secrets, on_stderr=ctx.json)
    return int(report["verdict"] != "matched" or report["error"] is not None)


@contextmanager
def _scratch() -> Iterator[Path]:
    """Yield a temporary directory, and treat SIGTERM as Ctrl-C while it exists.

    This way, terminating the command leaves neither checkpoints nor a subprocess behind.
    """
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="distroml-replay-") as directory:
            yield Path(directory)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
