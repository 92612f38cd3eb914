"""Detection of problems in autoscaling pools, with advice, for ``pool show``, ``doctor`` and the dashboard."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.common.text.quantities import first_of
from distroml.consensus.handlers.pools import awaits_confirmation
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Node
from distroml.model.nodes.pools import (
    GOING,
    LATER_RESULTS,
    POOL_LABEL,
    HostStatus,
    Pool,
    is_host_name,
)
from distroml.runtime.coordinator.autoscaling.defects import defect_of

SLOW_S: Final = 60.0
"""How long a host may take to copy its files to other nodes before a warning is shown."""
STUCK_S: Final = 900.0
"""How long a host may take to leave its pool, for any other reason, before a warning is shown."""
MAX_NAMED: Final = 8
_CONFIRM: Final = "If the original cluster is gone, run 'distroml restore confirm'."


class PoolProblem(Struct, frozen=True):
    """A problem with an autoscaling pool or one of its hosts, with advice on how to resolve it."""

    kind: Annotated[
        str,
        Meta(
            description="unconfirmed, provider, no_hosts, strays, only_copy, stuck or defect; more may be added"
        ),
    ]
    severity: Literal["error", "warning", "note"]
    host: Annotated[str | None, Meta(description="affected host; null for the whole pool")]
    problem: str
    advice: str


def problems_of(state: ClusterState, pool: Pool, now: float) -> Iterator[PoolProblem]:
    """List the problems of a pool, and then those of its hosts."""
    if awaits_confirmation(state, pool):
        problem = f"pool {pool.name} creates and terminates no hosts until the restore is confirmed"
        yield PoolProblem("unconfirmed", "warning", None, problem, _CONFIRM)
        return
    # Do not suggest 'pool set' during a removal, which it would cancel.
    retry = (
        "It keeps trying."
        if pool.removing
        else f"'distroml pool set {pool.name}' tries again at once."
    )
    if pool.trouble:
        problem = f"pool {pool.name} cannot use its provider: {pool.trouble}"
        terminating = pool.having(HostStatus.TERMINATING)
        cost = (
            f" Until then you may be paying for {first_of(terminating, MAX_NAMED)}."
            if terminating
            else ""
        )
        advice = f"Fix the --provider-command of the voters, or its credentials.{cost} {retry}"
        yield PoolProblem("provider", "warning", None, problem, advice)
    if pool.failures:
        problem = f"pool {pool.name} did not get the hosts that it asked for: {pool.failure}"
        advice = (
            f"Check the provider's capacity and the hosts' image, or add another pool. {retry} "
            "A waiting job keeps the hosts that it has so far, unless you pause it."
        )
        yield PoolProblem("no_hosts", "warning", None, problem, advice)
    if pool.strays:
        problem = f"the provider lists hosts that pool {pool.name} does not know: {first_of(pool.strays, MAX_NAMED)}"
        advice = "The pool leaves them alone. Terminate them at the provider, unless another cluster with this id uses them."
        yield PoolProblem("strays", "warning", None, problem, advice)
    for name in pool.hosts:
        if host_problem := _of_host(pool, name, state.nodes.get(name), now):
            yield host_problem


def _of_host(pool: Pool, name: str, node: Node | None, now: float) -> PoolProblem | None:
    host = pool.hosts[name]
    is_up, waited_s = node is not None and node.status not in GONE, now - host.changed_at
    if host.only_copy:
        problem = f"pool {pool.name} keeps this host, since it may have the only copy of its {host.only_copy}"
        advice = _to_release(name, node, host.only_copy)
        if pool.size >= pool.limits[1] > 0:
            advice += f" Meanwhile 'distroml pool set {pool.name} --max {pool.size + 1}' makes room for another host."
        is_copying = is_up and waited_s < SLOW_S
        return PoolProblem("only_copy", "note" if is_copying else "warning", name, problem, advice)
    if is_up and host.status in (HostStatus.DRAINING, *GOING) and waited_s >= STUCK_S:
        problem = f"it has been {host.status} in pool {pool.name} for {waited_s / 60:.0f} minutes, and still runs"
        advice = f"'distroml node show {name}' lists its workers. Otherwise terminate it at the provider."
        return PoolProblem("stuck", "warning", name, problem, advice)
    if node and is_up and host.status is HostStatus.RUNNING and (defect := defect_of(pool, node)):
        problem = f"pool {pool.name} gives this host up once no job uses it: {defect}"
        advice = "" if node.drained else f"'distroml drain {name}' moves its jobs away."
        return PoolProblem("defect", "note", name, problem, advice)
    return None


def _to_release(name: str, node: Node | None, what: str) -> str:
    """Return advice on how to save or abandon the files that prevent a host's termination.

    ``what`` is the type of those files, from the host's ``only_copy`` field.
    """
    if node is not None and node.status not in GONE:
        return (
            "It goes once other nodes have the files, so see that they have disk space; 'distroml storage ls' has more. "
            "To give the files up, terminate it at the provider."
        )
    save = "Start its node again"
    if what == LATER_RESULTS:
        save = "Stop its node, move its directory 'raft' away, and start it with --join"
    give_up = f"run 'distroml node remove {name}'" if node else "terminate it at the provider"
    return f"{save}. To give the files up, {give_up}."


def unmanaged_hosts(
    state: ClusterState, labels: Mapping[str, Mapping[str, str]]
) -> Iterator[PoolProblem]:
    """Yield warnings about hosts that a pool started before a restore and that no pool manages now.

    Args:
        labels: the labels of each running node.
    """
    by_pool: defaultdict[str, list[str]] = defaultdict(list)
    for name, node_labels in labels.items() if state.refoundings else ():
        pool = state.pools.get(label := node_labels.get(POOL_LABEL, ""))
        # A pool that is allowed to query its provider discovers such hosts itself.
        is_unseen = pool is None or (not state.may_act_outside and name not in pool.hosts)
        if is_unseen and is_host_name(label, name):
            by_pool[label].append(name)
    for label, names in by_pool.items():
        problem = f"no pool will terminate these hosts, which pool {label} has started: {first_of(names, MAX_NAMED)}"
        steps = (
            ""
            if label in state.pools
            else f"Create the pool again with 'distroml pool set {label} --max N --slots N'.",
            "" if state.may_act_outside else _CONFIRM,
            "The pool then adopts them.",
        )
        yield PoolProblem("strays", "warning", None, problem, " ".join(filter(None, steps)))
