"""Validation of a replay request, and the choice of its starting checkpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from distroml.errors import Conflict, InvalidRequest, NotFound, PermissionDenied

if TYPE_CHECKING:
    from distroml.client import types

SECRET_PREFIX = "DISTROML_SECRET_"


def check_kind(job: types.JobView) -> None:
    """Raise ``Conflict`` unless the job is an adapter job that has run in this cluster."""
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
    """Raise ``InvalidRequest`` unless ``step`` is among the job's steps, ``first`` to ``last``.

    For an incomplete job, ``last + 1`` is accepted too, since the job may have failed or hung in that step.
    """
    last += job["status"] != "COMPLETED" and last != job["total_steps"]
    if not first <= step <= last:
        steps = f"the steps {first} to {last}" if first <= last else "no step of its own"
        raise InvalidRequest(f"--step {step}: job {job['job_id']} has {steps}.")


def runs_own_code(job: types.JobView) -> bool:
    """Return whether replaying a job may execute code that its submitter chose.

    Environment variables such as ``PYTHONPATH``, and models from a hub, count because they can load code too.
    """
    spec = job["spec"]
    named = any(spec.get(name) for name in ("code", "entrypoint", "env", "huggingface"))
    return named or spec["framework"] != "pytorch" or "transform" in spec.get("dataset_options", {})


def check_trust(job: types.JobView, caller: str) -> None:
    """Raise ``PermissionDenied`` if a replay would execute code that another user submitted."""
    if runs_own_code(job) and job["submitted_by"] not in ("", caller):
        raise PermissionDenied(
            f"A replay runs the code of job {job['job_id']} on this machine, with all of your rights, and {job['submitted_by']!r} "
            "has submitted it. Add --trust if you would run their programs."
        )


def secrets_from(environ: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    values = {name: environ.get(SECRET_PREFIX + name) or environ.get(name, "") for name in names}
    if missing := [name for name, value in values.items() if not value]:
        raise InvalidRequest(
            f"The job has secrets, which never leave the nodes. Set {', '.join(missing)} in your environment; any text will do for "
            "one that its steps do not use."
        )
    return values


def starts(kept: Sequence[int], step: int, wanted: int | None, beginning: int) -> list[int]:
    """Return the steps from which a replay of ``step`` can start, best first.

    Args:
        kept: the steps that have a checkpoint.
        wanted: the step that the user chose with ``--from``, if any.
        beginning: the number of steps completed before the job's first.
    """
    possible = sorted(
        {beginning, *(saved for saved in kept if beginning < saved < step)}, reverse=True
    )
    if wanted is None:
        return possible
    if wanted in (0, *possible):
        return [wanted or beginning]
    there = ", ".join(map(str, reversed(possible[:-1]))) or "none"
    raise NotFound(
        f"--from {wanted}: give 0 for the job's beginning, or the step of a checkpoint before step {step}. It has {there}."
    )


def places_of(given: Sequence[str], references: Sequence[str]) -> dict[str, str]:
    """Parse the ``given`` ``--dataset NAME=PLACE`` options into a map from dataset reference to path or URL.

    Each name must match exactly one of ``references``, the dataset versions that the job has read.
    """
    places = {}
    for option in given:
        name, _, place = option.partition("=")
        matches = {
            reference
            for reference in references
            if name in (reference, reference.partition("@")[0])
        }
        if not place or len(matches) != 1:
            has = ", ".join(sorted(set(references))) or "no registered dataset"
            raise InvalidRequest(
                f"--dataset {option}: write NAME=PATH or NAME=URL. The job has read {has}."
            )
        places[matches.pop()] = place
    return places
