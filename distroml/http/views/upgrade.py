"""The status of a rolling upgrade: the cluster's feature level, each node's, and the nodes that block it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode, RaftView
from distroml.model import GONE, Node, levels

MAX_COMING = 100
"""The maximum number of upcoming levels listed. The newest level comes from other nodes and is unbounded."""


class NodeVersion(Struct, frozen=True, kw_only=True):
    """The version that a node runs, and the newest feature level that it supports."""

    name: str
    role: Annotated[
        str, Meta(description="voter, or learner (replicates the log but does not vote)")
    ]
    version: Annotated[str | None, Meta(description="DistroML version; null if unknown")]
    newest_level: Annotated[
        int | None,
        Meta(description="newest level that the node supports; null if the node is not reporting"),
    ]
    holds_back: Annotated[
        str,
        Meta(
            description="why this node blocks the upgrade, and how to fix that; empty if it does not"
        ),
    ]


class Difference(Struct, frozen=True, kw_only=True):
    """A node whose replicated state differs from the responding node's, which indicates a bug."""

    node: str
    index: Annotated[int, Meta(description="log index at which the difference was last seen")]


class ComingLevel(Struct, frozen=True, kw_only=True):
    """A feature level that finishing the upgrade will enable."""

    level: int
    brings: Annotated[
        str | None,
        Meta(description="features of the level; null if unknown to the responding node"),
    ]


class ClusterView(Struct, frozen=True, kw_only=True):
    """The cluster's current feature level, and the progress of an upgrade to a newer one."""

    level: Annotated[int, Meta(description="active level; features of newer levels are disabled")]
    newest_level: Annotated[int, Meta(description="newest level that any node supports")]
    can_finish: Annotated[
        bool,
        Meta(description="whether all nodes support the newest level and it is not active yet"),
    ]
    coming: Annotated[
        list[ComingLevel], Meta(description="levels that finishing the upgrade enables")
    ]
    nodes: list[NodeVersion]
    differing: Annotated[
        list[Difference],
        Meta(description="nodes whose replicated state has diverged; normally empty"),
    ]


def cluster_view(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    differing: Mapping[str, int],
) -> ClusterView:
    """Build the cluster's upgrade status from the responding node's state and reports."""
    names = sorted({*raft.voters, *state.nodes})
    observations = {name: _last_report(state.nodes.get(name), observed.get(name)) for name in names}
    node_levels = [
        observation.report.level for observation in observations.values() if observation is not None
    ]
    newest = max(state.level, levels.NEWEST, *node_levels)
    nodes = [
        _node_version(name, state, observations[name], newest, votes=name in raft.voters)
        for name in names
    ]
    return ClusterView(
        level=state.level,
        newest_level=newest,
        can_finish=state.level < newest and not any(node.holds_back for node in nodes),
        coming=[
            ComingLevel(level=level, brings=levels.INTRODUCED.get(level))
            for level in range(state.level + 1, newest + 1)[:MAX_COMING]
        ],
        nodes=nodes,
        differing=[Difference(node=name, index=differing[name]) for name in sorted(differing)],
    )


def _last_report(node: Node | None, observation: ObservedNode | None) -> ObservedNode | None:
    """Return the node's latest report if the node is live and the report is from its current incarnation."""
    if node is None or observation is None or node.status in GONE:
        return None
    return observation if observation.report.incarnation == node.incarnation else None


def _node_version(
    name: str, state: ClusterState, observation: ObservedNode | None, newest: int, *, votes: bool
) -> NodeVersion:
    node, reason = state.nodes.get(name), ""
    if state.level == newest:
        pass  # there is nothing to hold back
    elif observation is not None and observation.report.level < newest:
        reason = f"it knows level {observation.report.level}: install the new version there and restart it"
    elif observation is None and (votes or (node is not None and node.status not in GONE)):
        reason = "it does not report: start it, with the new version"
    return NodeVersion(
        name=name,
        role="voter" if votes else "learner",
        version=(observation.report.version or None) if observation else None,
        newest_level=observation.report.level if observation else None,
        holds_back=reason,
    )
