"""Handlers for autoscaling pools and the life cycle of their hosts."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import asdict, replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, new_event
from distroml.consensus.handlers.nodes import nodes_with_ranks, with_nodes
from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, GONE, Node, NodeStatus
from distroml.model.commands.pools import (
    AdoptHosts,
    MoveHosts,
    NotePool,
    RemovePool,
    RequestHosts,
    SetPool,
)
from distroml.model.levels import Feature
from distroml.model.nodes.pools import (
    BROKE_EARLY,
    COMING,
    GOING,
    LATER_RESULTS,
    MAX_FORMER,
    MAX_POOLS,
    TRANSITIONS,
    HostStatus,
    Pool,
    PoolHost,
    PoolSettings,
)
from distroml.model.projects import patched

_LEAVING: Final = (HostStatus.DRAINING, HostStatus.TERMINATING)


def awaits_confirmation(state: ClusterState, pool: Pool) -> bool:
    """Return whether a pool must not call its provider until the cluster's restore is confirmed.

    Its hosts may belong to a cluster that is still running. Pools created since the restore are exempt.
    """
    return not state.may_act_outside and pool.created_index <= _restored_index(state)


def awaits_adoption(state: ClusterState, pool: Pool) -> bool:
    """Return whether a pool has yet to query its provider for existing hosts after a cluster restore."""
    is_due = pool.adopted_index < _restored_index(state)
    return is_due and state.may_act_outside and state.level >= Feature.HOST_REPLACEMENT


def _restored_index(state: ClusterState) -> int:
    return state.refoundings[-1].index if state.refoundings else 0


def occupied_nodes(state: ClusterState) -> set[str]:
    """Find the nodes that no pool may drain, because ranks or spares are assigned to them."""
    if state.level < Feature.HOST_REPLACEMENT:
        return state.nodes_in_use()
    return {
        member.node
        for job in state.jobs.values()
        if job.status in ASSIGNED
        for generation in filter(None, (job.generation, job.outgoing))
        for member in generation.places
    }


def _find(state: ClusterState, name: str) -> Pool:
    if name not in state.pools:
        raise Refused("not-found", f"There is no pool '{name}'.")
    return state.pools[name]


def _with_pool(state: ClusterState, pool: Pool) -> ClusterState:
    pools = {**state.pools, pool.name: pool}
    may_have_more = awaits_confirmation(state, pool) or awaits_adoption(state, pool)
    if pool.removing and not pool.hosts and not may_have_more:
        del pools[pool.name]
    return replace(state, pools=pools)


def _set_pool(state: ClusterState, context: Context, command: SetPool) -> Change:
    name, patch = command.name, command.patch
    pool = state.pools.get(name)
    if pool is None:
        if patch.max_hosts is UNSET or patch.slots is UNSET:
            raise Refused(
                "invalid-request",
                f"There is no pool '{name}' yet; a new one needs max_hosts (--max) and slots (--slots).",
            )
        if len(state.pools) >= MAX_POOLS:
            raise Refused("conflict", f"A cluster has at most {MAX_POOLS} pools; remove one first.")
        created_index = context.index if state.level >= Feature.HOST_REPLACEMENT else 0
        pool = Pool(name=name, settings=PoolSettings(), created_index=created_index)
    settings = patched(pool.settings, patch)
    if settings.min_hosts > settings.max_hosts:
        raise Refused(
            "invalid-request",
            f"min_hosts ({settings.min_hosts}) must not exceed max_hosts ({settings.max_hosts}).",
        )
    if settings.gpu_model and not settings.gpus:
        raise Refused("invalid-request", "gpu_model is for pools with GPUs; set gpus (--gpus) too.")
    changed = replace(
        pool,
        settings=settings,
        set_index=context.index,
        changed_index=context.index,
        shaped_index=pool.shaped_index if settings.shape == pool.settings.shape else context.index,
        sample=None,
        failures=0,
        failure="",
        backing_off=False,
        removing=False,
    )
    return Change(_with_pool(state, changed))


def _remove_pool(state: ClusterState, context: Context, command: RemovePool) -> Change:
    pool = replace(_find(state, command.name), removing=True, changed_index=context.index)
    if command.force:
        others = {name: other for name, other in state.pools.items() if name != pool.name}
        return Change(replace(state, pools=others))
    return Change(_with_pool(state, pool))


def _request_hosts(state: ClusterState, context: Context, command: RequestHosts) -> Change:
    if any(pool.changed_index > command.as_of for pool in state.pools.values()):
        raise Refused("wrong-status", "a pool has changed since these hosts were found missing")
    host = PoolHost(
        changed_at=context.at, changed_index=context.index, requested_index=context.index
    )
    for name, hosts in command.hosts.items():
        pool = _find(state, name)
        if pool.size + len(hosts) > pool.limits[1]:
            raise Refused("conflict", f"pool '{name}' may have {pool.limits[1]} hosts")
        for host_name in hosts:
            if host_name in state.nodes or host_name in pool.hosts or host_name in pool.former:
                raise Refused("conflict", f"the name '{host_name}' is taken")
        more = pool.hosts | dict.fromkeys(hosts, host)
        state = _with_pool(state, replace(pool, hosts=more, changed_index=context.index))
    return Change(state)


def _move_hosts(state: ClusterState, context: Context, command: MoveHosts) -> Change:
    pool, was, status = _find(state, command.pool), command.was, command.status
    if not _may_follow(was, status):
        raise Refused("wrong-status", f"a host cannot go from {was} to {status}")
    if was is None:
        names = [name for name in command.hosts if name in pool.former and name not in pool.hosts]
    else:
        present = set(pool.having(was))
        names = [name for name in command.hosts if name in present]
    if status is None:
        return _forget(state, pool, names)
    if status in _LEAVING and status is not was:
        in_use = occupied_nodes(state)
        names = [
            name for name in names if _may_leave(state.nodes.get(name), status, name in in_use)
        ]
    if not names:
        return Change(state)
    moved = {
        name: _moved(pool.hosts.get(name), context, command, command.provider_ids.get(name))
        for name in names
    }
    if status is not was and state.level >= Feature.HOST_REPLACEMENT:
        for name in moved.keys() & state.nodes.keys():
            by_request = status is HostStatus.DRAINING and state.nodes[name].drained
            moved[name] = replace(moved[name], drained_by_request=by_request)
    pool = replace(pool, hosts=pool.hosts | moved)
    if command.failed:
        # Hosts that fail together count once.
        failures = pool.failures + (not pool.backing_off)
        pool = replace(pool, failures=failures, failure=command.reason, backing_off=True)
    elif was in COMING and status is HostStatus.RUNNING and not _stays_failed(state, pool):
        pool = replace(pool, failures=0, failure="")
    state = _with_pool(state, pool)
    if status is was or not (status in _LEAVING or was is HostStatus.DRAINING):
        return Change(state)
    reason = f"pool {pool.name}: {command.reason}"
    return _drain(state, context, names, reason, drained=status in _LEAVING)


def _stays_failed(state: ClusterState, pool: Pool) -> bool:
    """Return whether a pool's failures still count even though a host has joined."""
    broke_early = state.level >= Feature.HOST_REPLACEMENT and pool.failure.startswith(BROKE_EARLY)
    return pool.backing_off or broke_early


def _may_follow(was: HostStatus | None, status: HostStatus | None) -> bool:
    if was is None:
        return status is HostStatus.TERMINATING
    if status is None:
        return was is HostStatus.TERMINATED
    return status is was or status in TRANSITIONS[was]


def _may_leave(node: Node | None, status: HostStatus | None, in_use: bool) -> bool:
    """Return whether a host may be drained or terminated.

    This is checked again here because a job may have started, or the node returned, since the leader decided.
    """
    if node is None or node.status in GONE:
        return True
    return not in_use and (status is HostStatus.DRAINING or node.drained)


def _moved(
    host: PoolHost | None, context: Context, command: MoveHosts, provider_id: str | None
) -> PoolHost:
    assert command.status is not None
    host = host or PoolHost()
    host = replace(
        host,
        reason=command.reason,
        only_copy=command.only_copy,
        provider_id=provider_id or host.provider_id,
    )
    if host.status is command.status:
        return host
    return replace(host, status=command.status, changed_at=context.at, changed_index=context.index)


def _drain(
    state: ClusterState, context: Context, names: list[str], reason: str, *, drained: bool
) -> Change:
    status = NodeStatus.DRAINING if drained else NodeStatus.ALIVE
    nodes, events = dict(state.nodes), []
    for name in names:
        if name not in nodes or nodes[name].drained == drained:
            continue
        node = replace(nodes[name], drained=drained, drain_deadline=None)
        if node.status not in GONE:
            node = replace(node, status=status, reason=reason, changed_at=context.at)
            events.append(new_event(context, "node", node=name, status=status.value, reason=reason))
        nodes[name] = node
    return Change(with_nodes(state, nodes), tuple(events))


def _forget(state: ClusterState, pool: Pool, names: list[str]) -> Change:
    """Remove terminated hosts from a pool, along with their node and proposer records.

    Host names are never reused, so these records would otherwise accumulate.
    """
    in_use = nodes_with_ranks(state) | {
        name for name, node in state.nodes.items() if node.status not in GONE
    }
    gone = dict.fromkeys(name for name in names if name not in in_use or name not in state.nodes)
    pool = replace(
        pool,
        hosts={name: host for name, host in pool.hosts.items() if name not in gone},
        former=(*(name for name in pool.former if name not in gone), *gone)[-MAX_FORMER:],
    )
    proposers = {name: record for name, record in state.proposers.items() if name not in gone}
    nodes = {name: node for name, node in state.nodes.items() if name not in gone}
    return Change(with_nodes(replace(_with_pool(state, pool), proposers=proposers), nodes))


def _adopt_hosts(state: ClusterState, context: Context, command: AdoptHosts) -> Change:
    pool = _find(state, command.pool)
    if not awaits_adoption(state, pool):
        return Change(state)
    restore, listed = state.refoundings[-1], command.provider_ids
    adopted = PoolHost(
        status=HostStatus.RUNNING,
        changed_at=context.at,
        changed_index=context.index,
        requested_index=context.index,
    )
    hosts = {
        name: host
        for name, host in pool.hosts.items()
        if host.requested_index < restore.index and host.status not in GOING
    }
    # The lost cluster may have used and terminated a host that was still pending, so do not create it again.
    hosts |= {name: adopted for name, host in hosts.items() if host.status in COMING}
    hosts |= {
        name: adopted for name in listed if name not in pool.hosts and name not in pool.former
    }
    for name in hosts.keys() & listed.keys():
        node = state.nodes.get(name)
        has_joined = node and (node.status not in GONE or node.registered_at > restore.at)
        only_copy = "" if has_joined else LATER_RESULTS
        hosts[name] = replace(hosts[name], provider_id=listed[name], only_copy=only_copy)
    pool = replace(
        pool, hosts=pool.hosts | hosts, adopted_index=context.index, changed_index=context.index
    )
    return Change(_with_pool(state, pool))


def _note_pool(state: ClusterState, context: Context, command: NotePool) -> Change:
    noted = {name: value for name, value in asdict(command).items() if value is not UNSET}
    pool = _find(state, noted.pop("pool"))
    return Change(_with_pool(state, replace(pool, **noted)))


HANDLERS: Final[Handlers] = {
    SetPool: _set_pool,
    RemovePool: _remove_pool,
    RequestHosts: _request_hosts,
    MoveHosts: _move_hosts,
    AdoptHosts: _adopt_hosts,
    NotePool: _note_pool,
}
