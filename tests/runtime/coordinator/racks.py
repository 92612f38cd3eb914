"""Scenes whose nodes have labels."""

from __future__ import annotations

from typing import Any

from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import WorkerFact
from tests.builders import node
from tests.runtime.coordinator.scheduling.test_sharing import Shared


class Racks(Shared):
    """Nodes are named after their rack and a number, such as ``x1``; those that begin with ``n`` have no label."""

    def __init__(self, nodes: str, slots: int = 2, **projects: dict[str, Any]) -> None:
        self.labels: dict[str, dict[str, str]] = {}
        super().__init__(0, **projects)
        for name in nodes.split():
            self.labels[name] = {} if name[0] == "n" else {"rack": name[0]}
            self.log.ok(node(name, slots=slots), at=self.wall_s)
            self.hears(name)

    def hears(self, name: str, *workers: WorkerFact, **fields: Any) -> None:
        lost = self.health.get(name) if name in self.cut_off else None
        super().hears(
            name, *workers, inventory=Inventory(labels=self.labels.get(name, {})), **fields
        )
        if lost:
            self.health[name] = lost

    def goes(self, *names: str) -> None:
        """They are lost, and stay so."""
        for name in names:
            self.lose(name)
            self.cut_off.add(name)

    def waits(self, job_id: str) -> bool:
        self.settle()
        return self.job(job_id).generation is None

    def nodes_of(self, job_id: str) -> list[str]:
        """By rank."""
        return [one.node for one in self.job(job_id).generation.members]

    def racks_of(self, job_id: str) -> str:
        return "".join(name[0] for name in self.nodes_of(job_id))
