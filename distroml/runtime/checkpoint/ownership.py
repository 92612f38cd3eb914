"""Into which project a run that was found in a store is imported. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from distroml.consensus.audit import REMOVED
from distroml.consensus.state import ClusterState
from distroml.spec.names import DEFAULT_PROJECT


class Destination(NamedTuple):
    project: str = ""
    problem: str = ""
    """Why there is none."""
    assumed: bool = False
    """The run's project is not recorded anywhere."""


def owners_of(state: ClusterState, job_id: str, named: Iterable[str]) -> list[str]:
    """The projects recorded for a run. The cluster's state overrides manifests: the run may have been moved.

    Args:
        named: by each of its manifests; those of earlier versions name none.
    """
    known = state.jobs.get(job_id) or state.leftovers.get(job_id)
    return [known.project] if known else sorted(set(named) - {""})


def destination(
    state: ClusterState, owners: list[str], project: str | None, from_project: str | None
) -> Destination:
    """Where a run of ``owners`` goes if an import names these. It changes its project only if both are named."""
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
