"""Whether a step can be replayed, and from where. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from distroml.errors import Conflict, InvalidRequest, NotFound, PermissionDenied

if TYPE_CHECKING:
    from distroml.client import types

SECRET_PREFIX = "DISTROML_SECRET_"


def check_kind(job: types.JobView) -> None:
    if job["spec"].get("script"):
        raise Conflict(
            f"Job {job['job_id']} runs a script, whose loop and data are its own. Only the steps of adapters and built-in models "
            "can be replayed."
        )
    if job["generation"] == 0:
        raise Conflict(
            f"Job {job['job_id']} has not run in this cluster, so it has no step to replay."
        )


def check_step(job: types.JobView, step: int, first: int, last: int) -> None:
    """A job that has failed or is stuck may have done so within the step after its ``last``."""
    last += job["status"] != "COMPLETED" and last != job["total_steps"]
    if not first <= step <= last:
        steps = f"the steps {first} to {last}" if first <= last else "no step of its own"
        raise InvalidRequest(f"--step {step}: job {job['job_id']} has {steps}.")


def runs_own_code(job: types.JobView) -> bool:
    """Variables such as ``PYTHONPATH`` load code, and so may a model of the hub."""
    spec = job["spec"]
    named = any(spec.get(name) for name in ("code", "entrypoint", "env", "huggingface"))
    return named or spec["framework"] != "pytorch" or "transform" in spec.get("dataset_options", {})


def check_trust(job: types.JobView, caller: str) -> None:
    if runs_own_code(job) and job["submitted_by"] not in ("", caller):
        raise PermissionDenied(
            f"A replay runs the code of job {job['job_id']} on this machine, with all of your rights, and {job['submitted_by']!r} "
            "has submitted it. Add --trust if you would run their programs."
        )


def secrets_from(environ: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    found = {name: environ.get(SECRET_PREFIX + name) or environ.get(name, "") for name in names}
    if missing := [name for name, value in found.items() if not value]:
        raise InvalidRequest(
            f"The job has secrets, which never leave the nodes. Set {', '.join(missing)} in your environment; any text will do for "
            "one that its steps do not use."
        )
    return found


def starts(kept: Sequence[int], step: int, wanted: int | None, beginning: int) -> list[int]:
    """The steps from which to try, the best first.

    Args:
        kept: those with a checkpoint.
        beginning: the steps that were done before the job's first one.
    """
    possible = sorted({beginning, *(one for one in kept if beginning < one < step)}, reverse=True)
    if wanted is None:
        return possible
    if wanted in (0, *possible):
        return [wanted or beginning]
    there = ", ".join(map(str, reversed(possible[:-1]))) or "none"
    raise NotFound(
        f"--from {wanted}: give 0 for the job's beginning, or the step of a checkpoint before step {step}. It has {there}."
    )


def places_of(given: Sequence[str], references: Sequence[str]) -> dict[str, str]:
    """``--dataset NAME=PLACE`` by reference."""
    places = {}
    for one in given:
        name, _, place = one.partition("=")
        meant = {found for found in references if name in (found, found.partition("@")[0])}
        if not place or len(meant) != 1:
            has = ", ".join(sorted(set(references))) or "no registered dataset"
            raise InvalidRequest(
                f"--dataset {one}: write NAME=PATH or NAME=URL. The job has read {has}."
            )
        places[meant.pop()] = place
    return places
