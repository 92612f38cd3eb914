"""Support for experiment trackers in the ``submit``, ``job`` and ``rm`` commands."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from distroml.cli.context import local_time
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient, Json
from distroml.client.job_document import unfinished_trackers
from distroml.errors import InvalidRequest
from distroml.model import TERMINAL

if TYPE_CHECKING:
    from distroml.client import types

FINISH_WAIT_S = 15.0
POLL_S = 0.25


def tracking_fields(given: Sequence[str]) -> Json:
    """Convert the ``given`` values of ``--track`` to specification fields, keyed by dotted path."""
    fields: Json = {}
    for text in given:
        tracker, _, destination = (part.strip() for part in text.partition("="))
        own = {
            f"tracking.{tracker}.{name}": value
            for name, value in _fields(tracker, destination).items()
        }
        if own.keys() & fields.keys():
            raise InvalidRequest(f"--track names {tracker} twice; a job has one of each tracker.")
        fields |= own
    return fields


def _fields(tracker: str, destination: str) -> Json:
    match tracker:
        case "mlflow" if destination:
            return {"url": destination}
        case "wandb" if destination:
            entity, _, project = destination.rpartition("/")
            return {"project": project, "entity": entity} if entity else {"project": project}
        case "tensorboard" if destination and "://" not in destination:
            return {"directory": os.path.abspath(os.path.expanduser(destination))}
    raise InvalidRequest(
        "--track takes mlflow=URL, wandb=[ENTITY/]PROJECT or tensorboard=DIRECTORY."
    )


def show_trackers(job: types.JobView) -> None:
    """Print each tracker's status, latest step, link and last error for a job."""
    for name, tracker in job.get("trackers", {}).items():
        facts = (
            tracker["status"],
            "" if tracker["step"] is None else f"step {tracker['step']}",
            "without metrics that the cluster no longer had" if tracker["incomplete"] else "",
            tracker["link"],
        )
        say(f"{name:<12} {', '.join(filter(None, facts))}")
        if tracker["last_error"]:
            say(
                f"{'':<12} last error, {local_time(tracker['last_error_at'])}: {tracker['last_error']}"
            )


async def wait_for_trackers(client: AsyncClient, job: types.JobView) -> None:
    """Wait briefly for a finished job's trackers to catch up, and warn about those that do not."""
    if not unfinished_trackers(job) or job["status"] not in TERMINAL:
        return
    note(f"Waiting up to {FINISH_WAIT_S:g} s for {', '.join(unfinished_trackers(job))} to finish.")
    deadline_s = time.monotonic() + FINISH_WAIT_S
    while unfinished_trackers(job) and time.monotonic() < deadline_s:
        await asyncio.sleep(POLL_S)
        job = await client.job(job["job_id"])
    for name in unfinished_trackers(job):
        note(f"The run in {name} stays unfinished, and may be missing steps.")
