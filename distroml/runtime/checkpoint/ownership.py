"""Choice of the project into which a run found in a store is imported."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from distroml.consensus.audit import REMOVED
from distroml.consensus.state import ClusterState
from distroml.spec.names import DEFAULT_PROJECT


class Destination(NamedTuple):
    """The project that an imported run goes to, or the reason why it cannot be imported."""

    project: str = ""
    problem: str = ""
    """The reason why no project could be chosen."""
    assumed: bool = False
    """Whether the project is a fallback, because the run's own is not recorded anywhere."""


def owners_of(state: ClusterState, job_id: str, named: Iterable[str]) -> list[str]:
    """Return the projects recorded as owning a run.

    The cluster's state overrides the manifests, because the run may have been moved.

    Args:
        named: the project in each of the run's manifests; "" for manifests of earlier versions.
    """
    record = state.jobs.get(job_id) or state.leftovers.get(job_id)
    return [record.project] if record else sorted(set(named) - {""})


def destination(
    state: ClusterState, owners: list[str], project: str | None, from_project: str | None
) -> Destination:
    """Choose the project for an imported run that belongs to ``owners``.

    A run moves to another project only if the import names both ``project`` and ``from_project``.
    """
    if not owners:
        return Destination(project or DEFAULT_PROJECT, assumed=True)
    if project is not None and from_project in owners:
        return Destination(project)
    owner, *others = owners
    to_give = f"give it to another with --from-project '{owner}' --project NAME"
    if others:
        return Destination(problem=f"its manifests name several projects; {to_give}")
    if owner == REMOVED:
        return Destination(problem=f"its project was removed; {to_give}")
    if project not in (None, owner):
        return Destination(
            problem=f"it belongs to project '{owner}'; import it without --project, or {to_give}"
        )
    if state.project(owner) is None:
        return Destination(
            problem=f"it belongs to project '{owner}', which this cluster does not have; create that, or {to_give}"
        )
    return Destination(owner)
