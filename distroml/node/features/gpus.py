"""Keeps this node's GPUs in the replicated state in sync with what the driver reports."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from distroml.consensus.proposer import JOINING_TIMEOUT_S, Proposer
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.levels import Feature
from distroml.model.nodes.inventory import Inventory
from distroml.node.config.checked import NodeConfig
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.vendors import NVIDIA
from distroml.runtime.workspace.environments.inventory import count_gpus

RETRY_S: Final = 0.5
FIRST_QUERY_S: Final = 3.0
"""How long the start of a node waits for the driver. After that, its device files are counted."""

_log = logging.getLogger("distroml.node")


def discovery_for(config: NodeConfig, environ: Mapping[str, str]) -> GpuDiscovery:
    """Create the node's GPU discovery. A node without slots runs no workers, so it reports no GPUs."""
    return GpuDiscovery(environ if config.slots else {NVIDIA.visibility: ""})


async def with_slots_for_gpus(config: NodeConfig, discovery: GpuDiscovery) -> NodeConfig:
    """Return ``config`` with at least one slot per GPU, unless ``slots`` was set explicitly."""
    if config.settings.slots >= 0 or discovery.hides_all:
        return config
    with contextlib.suppress(TimeoutError):
        # Shield the query, because cancelling it would restart a cold driver's initialization.
        await asyncio.wait_for(asyncio.shield(discovery.refresh()), FIRST_QUERY_S)
    count = (count_gpus() or 0) if discovery.devices is None else len(discovery.devices)
    return replace(config, slots=max(config.slots, count))


class NodeGpus:
    """The service that proposes ``RegisterGpus`` when discovered and registered GPUs differ."""

    def __init__(
        self,
        discovery: GpuDiscovery,
        *,
        node: str,
        incarnation: int,
        state: Callable[[], ClusterState],
        proposer: Proposer,
    ) -> None:
        self.discovery = discovery
        self._node, self._incarnation = node, incarnation
        self._state, self._proposer = state, proposer
        self._due = asyncio.Event()
        self._is_gone = discovery.hides_all or (not discovery.has_program and count_gpus() == 0)
        """Whether the node certainly has no GPUs: the driver is gone, or all GPUs are hidden."""

    @property
    def settled(self) -> bool:
        """Whether the first GPU query has finished and all changes are registered. True if the driver tool is missing."""
        if not self.discovery.has_program:
            return True
        return self.discovery.readings is not None and self._command() is None

    def counted(self, inventory: Inventory) -> Inventory:
        """Return ``inventory`` with the driver's GPU count, which is more reliable than device files."""
        devices, readings = self.discovery.devices, self.discovery.readings
        if devices is None or readings is None or not (devices or readings.driver_version):
            return inventory  # the host may have another vendor's GPUs
        return replace(inventory, gpus=len(devices))

    def check(self) -> None:
        """Schedule a registration if the discovered GPUs differ from the registered ones."""
        if self._command() is not None:
            self._due.set()

    async def run(self, interval_s: float) -> None:
        """Poll the driver every ``interval_s`` and register changes, until cancelled."""
        self.discovery.listeners.append(self.check)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.discovery.run(interval_s), name="gpu-discovery")
                await self._register()
        finally:
            self.discovery.listeners.remove(self.check)

    async def _register(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            if (command := self._command()) is not None:
                await self._propose(command)
                await asyncio.sleep(RETRY_S)
                self.check()

    async def _propose(self, command: RegisterGpus) -> None:
        try:
            await self._proposer.propose(command, JOINING_TIMEOUT_S)
        except DistroMLError as error:
            _log.info("the GPUs are not registered yet: %s", error)

    def _command(self) -> RegisterGpus | None:
        """Return the command that updates this node's registered GPUs, or None if none is due."""
        state, discovered = self._state(), self.discovery.devices
        node = state.nodes.get(self._node)
        if (
            node is None
            or node.incarnation != self._incarnation
            or state.level < Feature.GPU_ASSIGNMENT
        ):
            return None
        if node.gpus is None and not discovered:
            return None  # the host may have another vendor's GPUs
        if discovered is None and not self._is_gone:
            return None  # a failed query does not mean that there are none
        registered = tuple(gpu.device for gpu in node.gpus or () if not gpu.missing)
        if registered == (discovered or ()):
            return None
        return RegisterGpus(
            node=self._node, incarnation=self._incarnation, devices=discovered or ()
        )
