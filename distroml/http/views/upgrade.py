"""How far a cluster is upgraded: the level that it works at, what each node knows, and who holds the next one back. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode, RaftView
from distroml.model import GONE, Node, levels

MAX_COMING = 100
"""The newest level is what another node reports."""


class NodeVersion(Struct, frozen=True, kw_only=True):
    """What one node runs."""

    name: str
    role: Annotated[str, Meta(description="voter, or learner: it follows the log without a vote")]
    version: Annotated[str | None, Meta(description="null: not known")]
    newest_level: Annotated[
        int | None, Meta(description="the newest level that it knows; null: it does not report")
    ]
    holds_back: Annotated[
        str,
        Meta(description="why the upgrade cannot be finished yet, and what to do; empty: it can"),
    ]


class Difference(Struct, frozen=True, kw_only=True):
    """A node whose copy of the replicated state is another one than the responding node's: a defect."""

    node: str
    index: Annotated[int, Meta(description="index of the log where that was seen last")]


class ComingLevel(Struct, frozen=True, kw_only=True):
    """A level that is not in use yet."""

    level: int
    brings: Annotated[str | None, Meta(description="null: the responding node does not know it")]


class ClusterView(Struct, frozen=True, kw_only=True):
    """The level that a cluster works at, and whether its nodes know a newer one."""

    level: Annotated[int, Meta(description="what is newer is not used yet")]
    newest_level: Annotated[int, Meta(description="the newest that any node knows")]
    can_finish: Annotated[
        bool, Meta(description="all nodes know the newest level, and it is not in use yet")
    ]
    coming: Annotated[list[ComingLevel], Meta(description="what finishing the upgrade brings")]
    nodes: list[NodeVersion]
    differing: Annotated[
        list[Difference],
        Meta(description="nodes whose state is not the same; empty if there is no problem"),
    ]


def cluster_view(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    differing: Mapping[str, int],
) -> ClusterView:
    """The cluster as the responding node knows it."""
    names = sorted({*raft.voters, *state.nodes})
    heard = {name: _last_report(state.nodes.get(name), observed.get(name)) for name in names}
    known = [one.report.level for one in heard.values() if one is not None]
    newest = max(state.level, levels.NEWEST, *known)
    nodes = [
        _node_version(name, state, heard[name], newest, votes=name in raft.voters) for name in names
    ]
    return ClusterView(
        level=state.level,
        newest_level=newest,
        can_finish=state.level < newest and not any(one.holds_back for one in nodes),
        coming=[
            ComingLevel(level=level, brings=levels.INTRODUCED.get(level))
            for level in range(state.level + 1, newest + 1)[:MAX_COMING]
        ],
        nodes=nodes,
        differing=[Difference(node=name, index=differing[name]) for name in sorted(differing)],
    )


def _last_report(node: Node | None, seen: ObservedNode | None) -> ObservedNode | None:
    """The last report of a live node's current incarnation."""
    if node is None or seen is None or node.status in GONE:
        return None
    return seen if seen.report.incarnation == node.incarnation else None


def _node_version(
    name: str, state: ClusterState, seen: ObservedNode | None, newest: int, *, votes: bool
) -> NodeVersion:
    node, why = state.nodes.get(name), ""
    if state.level == newest:
        pass  # there is nothing to hold back
    elif seen is not None and seen.report.level < newest:
        why = f"it knows level {seen.report.level}: install the new version there and restart it"
    elif seen is None and (votes or (node is not None and node.status not in GONE)):
        why = "it does not report: start it, with the new version"
    return NodeVersion(
        name=name,
        role="voter" if votes else "learner",
        version=(seen.report.version or None) if seen else None,
        newest_level=seen.report.level if seen else None,
        holds_back=why,
    )
