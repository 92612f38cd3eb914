"""Scales the StatefulSet of learners by the cluster's forecast, as ``scaling`` decides."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from distroml.client import Json
from distroml.common.decoders import convert
from distroml.deploy.kubernetes import scaling
from distroml.deploy.kubernetes.clients import Cluster, Kubernetes
from distroml.errors import DistroMLError, InvalidRequest, NotFound

if TYPE_CHECKING:
    from distroml.client import types

_PREFIX = f"{scaling.STATEFUL_SET}-"
_log = logging.getLogger(__name__)


class Autoscaler:
    """The control loop that resizes the learners' StatefulSet to match the jobs' demand.

    It changes nothing while DistroML has no leader, because its reads are linearizable.
    """

    def __init__(
        self, kubernetes: Kubernetes, cluster: Cluster, namespace: str, bounds: scaling.Bounds
    ) -> None:
        self._kubernetes, self._cluster, self._bounds = kubernetes, cluster, bounds
        self._path = (
            f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{scaling.STATEFUL_SET}/scale"
        )
        self._stabilization = scaling.Stabilization(bounds.scale_down_delay_s)

    async def run(self, interval_s: float) -> None:
        """Reconcile the number of learners every ``interval_s`` until cancelled."""
        while True:
            try:
                await self._reconcile()
            except DistroMLError as error:
                _log.warning("the learners stay as they are for now: %s", error.detail)
            await asyncio.sleep(interval_s)

    async def _reconcile(self) -> None:
        scale = await self._kubernetes.get(self._path)
        replicas = scale["spec"].get("replicas", 0)
        response = await self._cluster.read("/api/cluster/nodes")
        nodes = convert(response["nodes"], list[scaling.Node])
        need = await self._needed(replicas, nodes)
        target = self._stabilization.target(replicas, need, time.monotonic())
        plan = scaling.plan(replicas, target, nodes)
        for name in plan.undrain:
            await self._cluster.drain(name, undo=True)
        for name in plan.drain:
            await self._cluster.drain(name)
        if plan.replicas != replicas:
            await self._kubernetes.patch(self._path, scale, {"spec": {"replicas": plan.replicas}})
            _log.info("scaled the learners from %d to %d", replicas, plan.replicas)
            for node in scaling.leaving(replicas, plan.replicas, nodes):
                if node.only_copies:
                    _log.warning("keep the volume of %s: it has the only copy of files", node.name)

    async def _needed(self, replicas: int, nodes: list[scaling.Node]) -> int:
        bounds = self._bounds
        with_workers = {worker["node"] for worker in (await self._cluster.workers())["workers"]}
        try:
            forecast = await self._cluster.read(
                "/api/cluster/forecast",
                node_prefix=_PREFIX,
                node_slots=str(bounds.learner_slots),
                max_nodes=str(bounds.max_learners),
            )
        except NotFound:
            return await self._needed_by_demand(replicas, nodes, with_workers)
        [learner_pool] = (pool for pool in forecast["pools"] if pool["name"] == _PREFIX)
        # Keep one learner while a job cannot run on learners: only a running one can report a new secret or label.
        for_jobs = max(learner_pool["hosts"], min(1, learner_pool["unsuited"]))
        return scaling.replicas_for(bounds, replicas, for_jobs, nodes, with_workers)

    async def _needed_by_demand(
        self, replicas: int, nodes: list[scaling.Node], with_workers: set[str]
    ) -> int:
        """Return the required replica count on older clusters, which have no forecast route."""
        bounds = self._bounds
        max_slots = scaling.other_slots(nodes) + bounds.max_learners * bounds.learner_slots
        demand = await self._demand(max_slots)
        own_slots = max(demand.get("pool_slots", 0), min(1, demand.get("unsuited", 0)))
        one_node = demand.get("one_node", ())
        return scaling.needed(
            bounds, replicas, demand["slots"], nodes, with_workers, one_node, own_slots
        )

    async def _demand(self, max_slots: int) -> types.DemandView:
        """Query the cluster's slot demand, retrying without parameters that an older node rejects."""
        params: Json = {
            "node_slots": self._bounds.learner_slots,
            "node_prefix": _PREFIX,
        }
        while True:
            try:
                return await self._cluster.demand(max_slots, **params)
            except InvalidRequest as error:
                if error.field not in params:
                    raise
                del params[error.field]
