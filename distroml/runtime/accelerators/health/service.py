"""A node's GPU health service, which probes suspect GPUs and reports faults seen by the driver.

The replicated state lists the suspect GPUs, so a probe that a crash interrupts simply runs again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from distroml.common.tasks import cancel_all
from distroml.errors import DistroMLError
from distroml.model.commands import Outcome
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.nodes.gpus import Gpu, GpuDevice, GpuState
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.health import probing
from distroml.runtime.accelerators.health.findings import Fault, of_sample, of_xid
from distroml.runtime.accelerators.health.probing import Result, Stage
from distroml.runtime.accelerators.health.xids import follow_xids

PROBE_PAUSES_S: Final = (5.0, 15.0)
"""The pauses before retrying a probe that could not run. A failed worker may still hold memory."""
MAX_PROBES: Final = 4
"""The limit on concurrent probes, each of which loads torch."""
RETRY_S: Final = 0.5
REPEAT_S: Final = 60.0
"""The interval between repeated reports of a fault whose GPU stays in use because too many GPUs are quarantined."""

_log = logging.getLogger("distroml.node")


class GpuHealth:
    """The service that watches this node's GPUs, probes suspect ones and reports the findings.

    Each GPU has at most one running probe and one pending fault.

    Args:
        gpus: returns this node's GPUs in the replicated state, or none before registration.
        site_command: an optional extra check that runs unless the built-in probe finds a fault.
    """

    def __init__(
        self,
        node: str,
        discovery: GpuDiscovery,
        *,
        gpus: Callable[[], Sequence[Gpu]],
        propose: Callable[[ReportGpu], Awaitable[Outcome]],
        environ: Mapping[str, str],
        limit_s: float,
        site_command: Sequence[str] = (),
    ) -> None:
        self._node, self._discovery = node, discovery
        self._gpus, self._propose = gpus, propose
        self._environ, self._limit_s, self._site_command = environ, limit_s, site_command
        self._due = asyncio.Event()
        self._turns = asyncio.Semaphore(MAX_PROBES)
        self._ecc_errors: dict[str, int] = {}
        self._faults: dict[str, Fault] = {}
        """The faults that are waiting to be reported, keyed by GPU UUID."""
        self._reported: dict[str, tuple[Fault, float, float]] = {}
        """Each GPU's last reported fault, its resulting ``changed_at``, and the time of the report."""
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._xids: asyncio.Task[None] | None = None
        self._watched: dict[str, str] = {}

    def check(self) -> None:
        """Wake the service if faults are pending, a GPU is suspect, or the set of GPUs to watch has changed."""
        if (
            self._faults
            or any(gpu.state is GpuState.SUSPECT for gpu in self._gpus())
            or (self._discovery.devices and self._to_watch() != self._watched)
        ):
            self._due.set()

    async def run(self) -> None:
        """Watch for Xid errors, report faults and probe suspect GPUs until cancelled."""
        self._discovery.listeners.append(self._take_readings)
        try:
            self._take_readings()
            while True:
                await self._due.wait()
                self._due.clear()
                self._watch()
                await self._report_faults()
                self._start_probes()
        finally:
            self._discovery.listeners.remove(self._take_readings)
            await cancel_all(filter(None, (self._xids, *self._probes.values())))

    def _gpu(self, uuid: str) -> Gpu | None:
        return next((gpu for gpu in self._gpus() if gpu.uuid == uuid), None)

    # --- watching ---

    def _take_readings(self) -> None:
        readings = self._discovery.readings
        for sample in readings.samples if readings else ():
            self._found(sample.uuid, of_sample(sample, self._ecc_errors.get(sample.uuid)))
            if sample.ecc_errors is not None:
                self._ecc_errors[sample.uuid] = sample.ecc_errors
        self._watch()
        self.check()

    def _to_watch(self) -> dict[str, str]:
        """Return the bus ids, by UUID, of the GPUs to watch for Xid errors.

        Quarantined and drained GPUs are excluded, because the driver cannot reset a watched GPU.
        """
        excluded = {
            gpu.uuid for gpu in self._gpus() if gpu.drained or gpu.state is GpuState.QUARANTINED
        }
        devices = (
            device for device in self._discovery.devices or () if device.uuid not in excluded
        )
        return {device.uuid: self._discovery.bus_id(device) for device in devices}

    def _watch(self) -> None:
        """Restart the Xid reader if the set of GPUs has changed, since NVML cannot release just one."""
        if (bus_ids := self._to_watch()) != self._watched:
            if self._xids is not None:
                self._xids.cancel()
            self._watched = bus_ids
            following = follow_xids(bus_ids, self._environ, self._take_xid)
            self._xids = asyncio.create_task(following, name="xids")

    def _take_xid(self, uuid: str, number: int) -> None:
        self._found(uuid, of_xid(number))

    def _found(self, uuid: str, fault: Fault | None) -> None:
        """Queue a fault for reporting, unless it is a recent duplicate or the GPU is quarantined."""
        gpu = self._gpu(uuid)
        if fault is None or (gpu is not None and gpu.state is GpuState.QUARANTINED):
            return
        if gpu is not None and uuid in self._reported:
            before, changed_at, at_s = self._reported[uuid]
            is_old = (before, changed_at) == (fault, gpu.changed_at)
            if is_old and time.monotonic() - at_s < REPEAT_S:
                return
        pending = self._faults.get(uuid)
        if pending is None or pending.finding is Finding.SUSPECT or fault.finding is Finding.LOST:
            self._faults[uuid] = fault
        self._due.set()

    async def _report_faults(self) -> None:
        """Report pending faults. Faults of a GPU that is not registered yet stay pending."""
        for uuid, fault in list(self._faults.items()):
            if (gpu := self._gpu(uuid)) is None:
                continue
            await self._report(gpu, fault.finding, fault.reason)
            if self._faults[uuid] is fault:
                del self._faults[uuid]
            self._reported[uuid] = (fault, (self._gpu(uuid) or gpu).changed_at, time.monotonic())

    async def _report(
        self, gpu: Gpu, finding: Finding, reason: str, suspect_since: float | None = None
    ) -> None:
        """Propose a ``ReportGpu`` command, retrying until the cluster accepts or rejects it."""
        command = ReportGpu(
            node=self._node,
            uuid=gpu.uuid,
            finding=finding,
            reason=reason,
            suspect_since=suspect_since,
        )
        level = logging.INFO if finding is Finding.CLEARED else logging.WARNING
        _log.log(level, "GPU %d (%s): %s", gpu.device.index, gpu.uuid, reason)
        while True:
            try:
                await self._propose(command)
                return
            except DistroMLError:
                await asyncio.sleep(RETRY_S)

    # --- probing ---

    def _start_probes(self) -> None:
        for gpu in self._gpus():
            if gpu.state is GpuState.SUSPECT and not gpu.missing and gpu.uuid not in self._probes:
                self._probes[gpu.uuid] = asyncio.create_task(self._probe(gpu), name="gpu-probe")

    async def _probe(self, gpu: Gpu) -> None:
        try:
            finding, reason = await self._examine(gpu.device)
            # Query the driver again, since it may have recorded a fault that the probe cannot detect.
            await self._discovery.refresh()
            if (fault := self._faults.get(gpu.uuid)) and fault.finding is not Finding.SUSPECT:
                finding, reason = fault
            await self._report(gpu, finding, reason, suspect_since=gpu.changed_at)
        except Exception:  # it stays suspect, and is probed again
            _log.exception("the probe of GPU %d has failed", gpu.device.index)
            await asyncio.sleep(REPEAT_S)
        await asyncio.sleep(RETRY_S)  # this node's state may lag behind the outcome
        del self._probes[gpu.uuid]
        self.check()

    async def _examine(self, device: GpuDevice) -> tuple[Finding, str]:
        result = await self._attempt(device)
        for pause_s in PROBE_PAUSES_S:
            if result.stage is Stage.UNABLE:
                _log.warning("GPU %d could not be probed yet: %s", device.index, result.detail)
                await asyncio.sleep(pause_s)
                result = await self._attempt(device)
        if result.stage is Stage.FAILED:
            return Finding.FAULTY, result.detail
        passed = result.stage is Stage.PASSED
        reason = "it passed its probe" if passed else f"it could not be probed: {result.detail}"
        if not self._site_command:
            return Finding.CLEARED, reason
        site = await probing.check(self._site_command, device, self._environ, self._limit_s)
        if site.stage is Stage.FAILED:
            return Finding.FAULTY, site.detail
        return Finding.CLEARED, f"{reason}; {site.detail or 'gpu_check_command passed'}"

    async def _attempt(self, device: GpuDevice) -> Result:
        async with self._turns:
            return await probing.probe(device, self._environ, self._limit_s)
