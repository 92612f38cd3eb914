"""Handlers that register and remove nodes and change their status."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, new_event
from distroml.consensus.handlers.folders import with_commits_lost
from distroml.consensus.handlers.host_failures import with_gpus_readmitted
from distroml.consensus.handlers.loose_files import without_only_copies_on, without_unconfirmable
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Node, NodeStatus
from distroml.model import commands as c
from distroml.model.commands.cluster import LocateNode, RemoveNode
from distroml.model.commands.voters import RemoveVoter
from distroml.model.levels import Feature
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.locations import NOWHERE, location_of
from distroml.model.nodes.pools import owning_pool, terminating_pool, with_host_given_up


def _register_node(state: ClusterState, context: Context, command: c.RegisterNode) -> Change:
    known = state.nodes.get(command.name)
    if known is not None and known.incarnation > command.incarnation:
        raise Refused("stale-proposer", f"{command.name} has a newer incarnation")
    nodes, proposers = state.nodes, state.proposers
    if known is None and len(nodes) >= state.max_nodes:
        gone = _longest_gone(state)
        nodes = {name: node for name, node in nodes.items() if name != gone}
        proposers = {name: record for name, record in proposers.items() if name != gone}
    # A drain survives a restart: the operator is waiting for the node to be empty.
    drained = known is not None and known.drained
    drained |= terminating_pool(state.pools, command.name) is not None
    labels = command.labels if state.level >= Feature.LARGE_RUNS else {}
    reason = f"incarnation {command.incarnation} registered"
    node = Node(
        name=command.name,
        incarnation=command.incarnation,
        http=command.http,
        slots=command.slots,
        status=NodeStatus.DRAINING if drained else NodeStatus.ALIVE,
        reason=f"{reason}, drained by request before" if drained else reason,
        drained=drained,
        registered_at=context.at,
        changed_at=context.at,
        workers_since=command.workers_since,
        failures=known.failures if known else HostFailures(),
        drain_deadline=known.drain_deadline if known else None,
        gpus=known.gpus if known else None,
        location=location_of(labels) if labels else known.location if known else NOWHERE,
        labels=labels,
    )
    event = new_event(context, "node", node=node.name, status=node.status.value, reason=node.reason)
    changed = with_nodes(replace(state, proposers=proposers), {**nodes, node.name: node})
    return Change(changed, (event,))


def with_nodes(state: ClusterState, nodes: dict[str, Node]) -> ClusterState:
    """Return the state with a new node table, updating the roster and the records that depend on it."""
    if state.level < Feature.DATASET_ROSTER:
        return replace(state, nodes=nodes)
    if removed := state.nodes.keys() - nodes.keys():
        state = with_commits_lost(state, removed)
    # The roster is empty right after the level is raised, so first catch up with the previous nodes, by which readers
    # have placed their files.
    roster = state.roster.updated_for(state.nodes).updated_for(nodes)
    return without_unconfirmable(replace(state, nodes=nodes, roster=roster))


def _locate_node(state: ClusterState, context: Context, command: LocateNode) -> Change:
    node = _current(state, command.name, command.incarnation)
    located = replace(node, location=command.location)
    return Change(replace(state, nodes={**state.nodes, node.name: located}))


def _current(state: ClusterState, name: str, incarnation: int) -> Node:
    node = state.nodes.get(name)
    if node is None:
        raise Refused("not-found", f"There is no node '{name}'.")
    if node.incarnation != incarnation:
        raise Refused("stale-proposer", f"{name} is at incarnation {node.incarnation}")
    return node


def _remove_voter(state: ClusterState, context: Context, command: RemoveVoter) -> Change:
    """Remove a former voter from the node table if it is gone and has no ranks.

    Its proposer record stays, so that the node does not reuse an incarnation if it returns.
    """
    node = state.nodes.get(command.name)
    if node is None or node.status not in GONE or node.name in nodes_with_ranks(state):
        return Change(state)
    others = {name: other for name, other in state.nodes.items() if name != node.name}
    return Change(with_nodes(without_only_copies_on(state, node.name), others))


def _remove_node(state: ClusterState, context: Context, command: RemoveNode) -> Change:
    """Remove a node that is gone, or raise Refused with the reason why it must stay.

    The check happens here because the node may have returned since the request.
    """
    node = state.nodes.get(command.name)
    if node is None:
        raise Refused("not-found", f"There is no node '{command.name}'.")
    if node.status not in GONE:
        raise Refused("wrong-status", f"Node '{node.name}' is running. Drain and stop it first.")
    pool = owning_pool(state.pools, node.name)
    if pool and state.level >= Feature.HOST_REPLACEMENT:
        pool = with_host_given_up(pool, node.name, context.at, context.index)
        state = replace(state, pools=state.pools | {pool.name: pool})
        # The job may be waiting for this very host's replacement. The pool removes the node later.
        if node.name in nodes_with_ranks(state):
            return Change(without_only_copies_on(state, node.name))
    if node.name in nodes_with_ranks(state):
        raise Refused(
            "wrong-status",
            f"An active job last ran on node '{node.name}'. Try again once it runs elsewhere or has ended.",
        )
    others = {name: other for name, other in state.nodes.items() if name != node.name}
    return Change(with_nodes(without_only_copies_on(state, node.name), others))


def nodes_with_ranks(state: ClusterState) -> set[str]:
    """Return the names of the nodes on which active jobs last ran."""
    return {
        member.node
        for job in state.active_jobs()
        if job.generation is not None
        for member in job.generation.members
    }


def _longest_gone(state: ClusterState) -> str:
    """Return the node to evict: the least recently changed one that is not alive and has no rank.

    A drained node that still runs comes after all that are gone. Raises Refused if there is no node to evict.
    """
    members = nodes_with_ranks(state)
    unused = [
        node
        for node in state.nodes.values()
        if node.status is not NodeStatus.ALIVE and node.name not in members
    ]
    if state.level >= Feature.GONE_NODES_FIRST:
        unused = [node for node in unused if node.status in GONE] or unused
    if not unused:
        raise Refused(
            "too-many-requests",
            f"the cluster has {state.max_nodes} nodes, and none that is gone can be forgotten.",
        )
    return min(unused, key=lambda node: (node.changed_at, node.name)).name


def _set_node_status(state: ClusterState, context: Context, command: c.SetNodeStatus) -> Change:
    node = _current(state, command.name, command.incarnation)
    if command.drained is False and (pool := terminating_pool(state.pools, node.name)):
        raise Refused("conflict", f"pool '{pool}' is terminating its host")
    changed = _changed(node, context, command)
    deadlines = [at for at in (node.drain_deadline, command.deadline) if at is not None]
    has_deadline = changed.drained and state.level >= Feature.DRAIN_DEADLINES
    deadline = min(deadlines, default=None) if has_deadline else None
    changed = replace(changed, drain_deadline=deadline)
    failures = node.failures
    if command.drained is False and (
        failures.failed_jobs or failures.aside_for or failures.is_marked
    ):
        changed = replace(changed, failures=HostFailures(since=context.at))
    if command.drained is False and node.status is not NodeStatus.LEFT:
        state = with_gpus_readmitted(state, context, node)
    if replace(changed, reason=node.reason, changed_at=node.changed_at) == node:
        return Change(state)
    if node.status is NodeStatus.LEFT and changed.status is not NodeStatus.LEFT:
        # The node has left. Stale verdicts of others must not revive it; only a new incarnation
        # does.
        raise Refused("wrong-status", f"node '{command.name}' has left")
    event = new_event(
        context, "node", node=node.name, status=changed.status.value, reason=command.reason
    )
    return Change(with_nodes(state, {**state.nodes, node.name: changed}), (event,))


def _changed(node: Node, context: Context, command: c.SetNodeStatus) -> Node:
    drained = node.drained if command.drained is None else command.drained
    if command.drained is not None and node.status in GONE:
        return replace(node, drained=drained)
    status = command.status
    if status is NodeStatus.ALIVE and drained:
        status = NodeStatus.DRAINING
    return replace(
        node, status=status, reason=command.reason, changed_at=context.at, drained=drained
    )


HANDLERS: Final[Handlers] = {
    c.RegisterNode: _register_node,
    LocateNode: _locate_node,
    RemoveNode: _remove_node,
    RemoveVoter: _remove_voter,
    c.SetNodeStatus: _set_node_status,
}
