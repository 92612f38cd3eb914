"""Experiment trackers on the command line: ``submit --track``, their lines in ``job``, and the wait of ``rm``."""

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
    """The fields of a specification that ``--track`` sets, by dotted path."""
    fields: Json = {}
    for text in given:
        tracker, _, place = (part.strip() for part in text.partition("="))
        own = {f"tracking.{tracker}.{name}": one for name, one in _fields(tracker, place).items()}
        if own.keys() & fields.keys():
            raise InvalidRequest(f"--track names {tracker} twice; a job has one of each tracker.")
        fields |= own
    return fields


def _fields(tracker: str, place: str) -> Json:
    match tracker:
        case "mlflow" if place:
            return {"url": place}
        case "wandb" if place:
            entity, _, project = place.rpartition("/")
            return {"project": project, "entity": entity} if entity else {"project": project}
        case "tensorboard" if place and "://" not in place:
            return {"directory": os.path.abspath(os.path.expanduser(place))}
    raise InvalidRequest(
        "--track takes mlflow=URL, wandb=[ENTITY/]PROJECT or tensorboard=DIRECTORY."
    )


def show_trackers(job: types.JobView) -> None:
    """Print where each tracker has the run, how far it is, and what last went wrong."""
    for name, one in job.get("trackers", {}).items():
        facts = (
            one["status"],
            "" if one["step"] is None else f"step {one['step']}",
            "without metrics that the cluster no longer had" if one["incomplete"] else "",
            one["link"],
        )
        say(f"{name:<12} {', '.join(filter(None, facts))}")
        if one["last_error"]:
            say(f"{'':<12} last error, {local_time(one['last_error_at'])}: {one['last_error']}")


async def wait_for_trackers(client: AsyncClient, job: types.JobView) -> None:
    """Give the trackers of an ended job time to get its last steps, and name those that did not."""
    if not unfinished_trackers(job) or job["status"] not in TERMINAL:
        return
    note(f"Waiting up to {FINISH_WAIT_S:g} s for {', '.join(unfinished_trackers(job))} to finish.")
    deadline_s = time.monotonic() + FINISH_WAIT_S
    while unfinished_trackers(job) and time.monotonic() < deadline_s:
        await asyncio.sleep(POLL_S)
        job = await client.job(job["job_id"])
    for name in unfinished_trackers(job):
        note(f"The run in {name} stays unfinished, and may be missing steps.")
