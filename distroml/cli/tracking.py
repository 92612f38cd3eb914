"""Experiment trackers on the command line: ``submit --track``, and their lines in ``distroml job``."""

from __future__ import annotations

import os
from collections.abc import Sequence

from distroml.cli.context import local_time
from distroml.cli.terminal import say
from distroml.client import Json
from distroml.errors import InvalidRequest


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


def show_trackers(job: Json) -> None:
    """Print where each tracker has the run, how far it is, and what last went wrong."""
    for name, one in job.get("trackers", {}).items():
        facts = (
            one["status"],
            "" if one["step"] is None else f"step {one['step']}",
            one["incomplete"] and "without metrics that the cluster no longer had",
            one["link"],
        )
        say(f"{name:<12} {', '.join(filter(None, facts))}")
        if one["last_error"]:
            say(f"{'':<12} last error, {local_time(one['last_error_at'])}: {one['last_error']}")
