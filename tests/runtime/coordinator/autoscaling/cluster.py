"""A ``World`` whose jobs run: the real coordinator places them, and processes follow the agent's real assignment."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from distroml.consensus.disaster_recovery.successor import successor
from distroml.consensus.state import ClusterState
from distroml.http.views.pool_problems import PoolProblem, problems_of
from distroml.model import GONE, JobStatus
from distroml.model.backups import UnconfirmedRestore
from distroml.model.commands.gpus import SetGpuState
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.provider_calls import Answer, Call
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.queue_reasons import with_pools
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings
from distroml.runtime.coordinator.reconciler import Now, schedule_of
from distroml.spec.node_labels import parse_labels
from tests.builders import node
from tests.runtime.coordinator.autoscaling.world import World
from tests.runtime.coordinator.gpu_scenes import GpuScene, devices


class Cluster(World):
    """Each host has 2 slots and 2 GPUs."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(gpus=2, **settings)
        self._begin_scene(at=5000.0)
        self._booted: set[str] = set()

    def _begin_scene(self, at: float) -> None:
        self.scene = scene = GpuScene()
        scene.log, scene.wall_s = self.log, at
        never = HangSettings(floor_s=1e9, ceiling_s=1e9)  # these ranks make no steps
        scene.settings = replace(scene.settings, hang=never)

    @property
    def wall_s(self) -> float:
        return self.scene.wall_s

    @property
    def up(self) -> list[str]:
        """The hosts whose nodes run."""
        return list(self.scene.processes)

    def runs(self, job_id: str = "job-1") -> bool:
        return self.log.job(job_id).status is JobStatus.RUNNING

    def waits_for(self, job_id: str = "job-1") -> str:
        scene = self.scene
        plan = schedule_of(self.state(), scene.facts, Now(scene.wall_s, scene.monotonic_s))
        return with_pools(plan, self.state()).waiting[job_id]

    def warnings(self) -> list[PoolProblem]:
        found = problems_of(self.state(), self.pool, self.scene.wall_s)
        return [one for one in found if one.severity != "note"]

    def quarantine(self, name: str) -> None:
        """Take the first GPU of a host out of use. The rank on it dies."""
        uuid = f"{name}0"
        self.log.ok(SetGpuState(node=name, uuid=uuid, state=GpuState.QUARANTINED, reason="ECC"))
        if job_id := self.state().gpus_used().get((name, uuid)):
            gpus = self.scene.gpus(job_id)
            self.scene.kill(job_id, gpus.index(uuid) if uuid in gpus else 0)

    def lose(self, name: str) -> None:
        if self.scene.processes.pop(name, None) is not None:
            self.scene.lose(name)

    def boot(self, name: str) -> None:
        """Start a host's node, for the first time or again."""
        known = self.state().nodes.get(name)
        incarnation = known.incarnation + 1 if known else 1
        self.log.ok(node(name, slots=2, incarnation=incarnation), at=self.scene.wall_s)
        if known is None:
            self.scene.registers(name, devices(name, 2))
        inventory = Inventory(labels=parse_labels(self.cloud[name]["DISTROML_LABELS"]))
        self.scene.processes[name] = {}
        self.scene.reported[name] = {"incarnation": incarnation, "inventory": inventory}
        self._booted.add(name)

    def restore(self, backup: ClusterState) -> None:
        """Found the cluster anew. Its hosts still exist, but none has joined."""
        at = self.scene.wall_s
        held = replace(backup, unconfirmed_restore=UnconfirmedRestore(at=at, backup_at=at))
        restored = successor(held, request="r", reason="r", at=at, as_of=at, checkpoints={})
        self.log.state = replace(restored, proposers={})  # the log proposes as incarnation 1
        self._begin_scene(at)
        self.elect()

    def advance_nodes(self, step_s: int) -> None:
        for name in self.cloud if self.boots else ():
            if name not in self._booted:
                self.boot(name)
        for name in self.scene.health.keys() - self.state().nodes.keys():
            del self.scene.health[name]
        self.scene.passes(step_s)
        self.scene.settle()

    async def provider(self, call: Call) -> Answer:
        for host in call.hosts:
            if call.action == "terminate":
                assert not self.scene.processes.get(host.name), "it has workers"
            else:
                assert host.name in self.cloud or host.name not in self.created, "a name is reused"
        return await super().provider(call)

    def report(self, node: str) -> NodeReport | None:
        known = self.state().nodes.get(node)
        return self.scene.reports.get(node) if known and known.status not in GONE else None
