"""Connects the autoscaler to a node's components."""

from __future__ import annotations

import os
from collections.abc import Callable, Set

from distroml.consensus.accounting.inventory import describe, is_searched, queued_commits
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Node
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.reports import NodeReport
from distroml.node.config.checked import command_of
from distroml.node.services.parts import Parts
from distroml.runtime.coordinator.autoscaling.autoscaler import Autoscaler
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.autoscaling.provider import Provider
from distroml.runtime.storage.peers.repair import Evacuation


def autoscaler_for(parts: Parts, forecaster: Forecaster) -> Autoscaler:
    settings = parts.config.settings
    words = command_of(settings, "provider_command")
    provider = Provider(words, os.environ, settings.provider_timeout_s) if words else None
    return Autoscaler(_Leader(parts), forecaster, provider)


class _Leader:
    """The autoscaler's view of this node, which it uses while the node is the leader."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.name, self.cluster_id = parts.config.name, parts.config.settings.cluster_id
        self._evacuations: dict[str, Evacuation] = {}
        self._evacuations_term = 0

    def term(self) -> int | None:
        parts = self._parts
        may_decide = parts.proposer.registered and not parts.agreement.doubt
        return parts.raft.term if parts.raft.is_leader and may_decide else None

    def state(self) -> ClusterState:
        return self._parts.replica.state

    def report(self, node: str) -> NodeReport | None:
        report, known = self._parts.observations.report(node), self.state().nodes.get(node)
        return report if report and known and report.incarnation == known.incarnation else None

    def voters(self) -> dict[str, str]:
        parts = self._parts
        if parts.config.listen is None:
            return {self.name: ""}
        return {name: parts.links.voter(name).address for name in parts.raft.voters}

    def only_there(self, draining: Set[str]) -> Callable[[str], str]:
        """Return a function that describes the data stored only on a draining node, or "" if none."""
        parts = self._parts
        if self._evacuations_term != parts.raft.term:  # pending checks may have been dropped
            self._evacuations_term = parts.raft.term
            self._evacuations = {
                "checkpoints": Evacuation(parts.copies.upkeep),
                "code and files": Evacuation(parts.blobs.upkeep),
            }
        nodes = self.state().nodes
        loose = {name: self._loose_files(nodes[name]) for name in draining if name in nodes}
        for name, job_id in queued_commits(self.state()).items() if draining else ():
            loose[name] = f"files of job {job_id}, which wait for their store"
        # Uncommitted files may still be committed, so check a node's other data only once it has none left.
        settled = {name for name in draining if not loose.get(name)}
        needed = {
            what: evacuation.still_needed(settled) for what, evacuation in self._evacuations.items()
        }

        def of(node: str) -> str:
            remaining = [what for what, holders in needed.items() if node in holders]
            is_up = node in nodes and nodes[node].status not in GONE
            if is_up and not parts.replicator.is_handed_over(node):
                remaining.append("history")
            return loose.get(node) or ", ".join(remaining)

        return of

    def _loose_files(self, node: Node) -> str:
        """Describe the uncommitted files that block a node's removal, or return "" if none do."""
        state, upkeep = self.state(), self._parts.blobs.upkeep
        own = (
            loose
            for loose in state.loose.values()
            if loose.node == node.name and not loose.discarded
        )
        if remaining := [
            loose for loose in own if not upkeep.is_held_without(loose.tree, node.name)
        ]:
            return (
                f"loose files ({describe(remaining)}; see 'distroml storage ls --node {node.name}')"
            )
        if node.status in GONE or is_searched(state, node, self.report(node.name)):
            return ""
        return "loose files, if it has any"

    async def propose(self, command: AnyCommand, timeout_s: float, *, term: int) -> Outcome:
        return await self._parts.proposer.propose(command, timeout_s, term=term)
