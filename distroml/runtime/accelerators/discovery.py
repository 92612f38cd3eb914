"""Finds a node's GPUs, and keeps the latest sample of each."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.model.nodes.gpus import MAX_GPUS, GpuDevice, GpuReadings, GpuSample
from distroml.runtime.accelerators import smi_output
from distroml.runtime.accelerators.smi import TIMEOUT_S, QueryFailed, QueryHangs, Smi, find_program
from distroml.runtime.accelerators.smi_output import Card
from distroml.runtime.accelerators.torch_fit import Build, installed_build, misfit
from distroml.runtime.accelerators.vendors import NVIDIA
from distroml.runtime.accelerators.visibility import AmbiguousIndexes, hides_all, visible

MAX_RETRY_S: Final = 300.0
"""The longest polling interval while no GPU is found. Many images have ``nvidia-smi`` regardless."""
_BREAKS_NCCL: Final = (
    "the driver cannot open one of this host's GPUs, so NCCL cannot start on the others: "
    "jobs with several workers on GPUs get no new ranks here until it is reset, or the host is rebooted"
)

_log = logging.getLogger("distroml.node")


class GpuDiscovery:
    """A poller that finds and samples GPUs with ``nvidia-smi``, and is idle without that program.

    A GPU that the driver loses remains in ``devices``, and its sample is marked as lost.
    """

    def __init__(self, environ: Mapping[str, str], *, timeout_s: float = TIMEOUT_S) -> None:
        self._environ = environ
        self.hides_all = hides_all(environ)
        """Whether the environment hides all GPUs from this node."""
        program = None if self.hides_all else find_program(environ)
        self._smi = Smi(program, environ, timeout_s) if program else None
        self.devices: tuple[GpuDevice, ...] | None = None
        """The GPUs that this node may use, or None until a query has succeeded."""
        self.readings: GpuReadings | None = None
        """The result of the latest query, or None until the first has finished."""
        self.listeners: list[Callable[[], None]] = []
        """The callbacks to run after each query."""
        self._cards: dict[str, Card] = {}
        """The physical GPU of each device, as it was last seen."""
        self._links: dict[int, tuple[int, ...]] = {}
        self._cuda_version: str | None = None
        self._build: Build | None = None
        self._querying = asyncio.Lock()

    @property
    def has_program(self) -> bool:
        return self._smi is not None

    def bus_id(self, device: GpuDevice) -> str:
        """Return a device's PCI address, or "" for a MIG instance or if the driver reports none."""
        return "" if device.mig else self._cards[device.uuid].bus_id

    async def run(self, interval_s: float) -> None:
        """Poll the GPUs every ``interval_s`` until cancelled, backing off while there are none."""
        pause_s = interval_s
        while self._smi is not None:
            await self.refresh()
            pause_s = interval_s if self.devices else min(2 * pause_s, MAX_RETRY_S)
            await asyncio.sleep(pause_s)

    async def refresh(self) -> GpuReadings | None:
        """Query the GPUs, notify listeners and return the readings, or None without ``nvidia-smi``.

        A query that is already running finishes first.
        """
        if self._smi is None:
            return None
        async with self._querying:
            before = self.readings or GpuReadings()
            try:
                readings = await self._query(self._smi)
            except QueryFailed as error:
                lost, hangs = self._lost(error.output), isinstance(error, QueryHangs)
                readings = replace(before, samples=lost, problem=str(error), hangs=hangs)
            except AmbiguousIndexes as error:
                readings = replace(before, problem=str(error), hangs=False)
            for now, then in ((readings.problem, before.problem), (readings.misfit, before.misfit)):
                if now and now != then:
                    _log.warning("%s", now)
            breaks_nccl = self._smi.lacks_handle
            if breaks_nccl and not before.breaks_nccl:
                _log.warning("%s", _BREAKS_NCCL)
            self.readings = replace(readings, sequence=before.sequence + 1, breaks_nccl=breaks_nccl)
        for listener in self.listeners:
            listener()
        return self.readings

    async def _query(self, smi: Smi) -> GpuReadings:
        cards = await smi.cards()
        instances = await smi.listed() if any(card.is_partitioned for card in cards) else {}
        if cards and self._cuda_version is None:
            await self._describe_host(smi, cards)
        discovered = {
            device.uuid: (device, card)
            for card in cards
            for device in self._devices_of(card, instances)
        }
        known = {gpu.uuid: gpu for gpu in self.devices or ()}
        for device in self._allowed(discovered):
            if device.uuid not in known:
                _log.info("GPU %d: %s, %s", device.index, device.model, device.uuid)
            # Keep the first description: a failing GPU reports neither its name nor its size, and losing a GPU may
            # renumber those after it.
            if device.uuid not in known or not known[device.uuid].model:
                known[device.uuid] = device
            self._cards[device.uuid] = discovered[device.uuid][1]
        responding = {card.device.uuid for card in cards}
        retained = [  # drop devices that a MIG reconfiguration has replaced
            gpu
            for gpu in known.values()
            if gpu.uuid in discovered or self._cards[gpu.uuid].device.uuid not in responding
        ]
        self.devices = tuple(sorted(retained, key=lambda gpu: gpu.index)[:MAX_GPUS])
        self._cards = {gpu.uuid: self._cards[gpu.uuid] for gpu in self.devices}
        driver = next((card.driver_version for card in cards), "")
        return GpuReadings(
            driver_version=driver,
            misfit=self._misfit(driver),
            cuda_version=self._cuda_version or "",
            samples=tuple(
                self._sample(gpu, is_found=gpu.uuid in discovered) for gpu in self.devices
            ),
        )

    async def _describe_host(self, smi: Smi, cards: Sequence[Card]) -> None:
        """Read the torch build, CUDA version and NVLink topology, once.

        Failures are ignored, because GPUs are usable without this information.
        """
        self._cuda_version = ""
        self._build = await asyncio.to_thread(installed_build)
        with contextlib.suppress(QueryFailed):
            self._cuda_version = await smi.cuda_version()
            self._links = await smi.nvlinks() if len(cards) > 1 else {}

    def _misfit(self, driver: str) -> str:
        if self._build is None or not self._cards:
            return ""
        gpus = ((card.device.model, card.capability) for card in self._cards.values())
        return misfit(self._build, driver, self._cuda_version or "", gpus)

    def _devices_of(self, card: Card, instances: Mapping[str, dict[str, str]]) -> list[GpuDevice]:
        whole = card.device
        if not card.is_partitioned:
            return [replace(whole, links=self._links.get(whole.index, ()))]
        if whole.uuid not in instances:
            raise QueryFailed(
                f"nvidia-smi -L does not list GPU {whole.index}, which has MIG enabled"
            )
        return [
            replace(
                whole,
                uuid=uuid,
                model=f"{whole.model} MIG {profile}",
                memory_bytes=smi_output.profile_bytes(profile),
                mig=True,
            )
            for uuid, profile in instances[whole.uuid].items()
        ]

    def _allowed(self, discovered: Mapping[str, tuple[GpuDevice, Card]]) -> list[GpuDevice]:
        devices = [device for device, _ in discovered.values()]
        if self.devices and NVIDIA.visibility in self._environ:
            # After a GPU is lost, an allowed index may refer to a GPU that is not ours.
            return [gpu for gpu in devices if gpu.uuid in self._cards]
        parents = {uuid: card.device.uuid for uuid, (gpu, card) in discovered.items() if gpu.mig}
        return visible(devices, parents, self._environ)

    def _sample(self, device: GpuDevice, *, is_found: bool) -> GpuSample:
        if not is_found:
            return GpuSample(uuid=device.uuid, lost=True)
        sample = self._cards[device.uuid].sample
        if device.mig:  # shares its parent's faults; its own usage is not reported
            return replace(
                sample,
                uuid=device.uuid,
                utilization_percent=None,
                memory_used_bytes=None,
                memory_busy_percent=None,
            )
        return sample

    def _lost(self, output: str) -> tuple[GpuSample, ...]:
        """Return a sample marked as lost for each known GPU that a failed query's output reports lost."""
        return tuple(
            GpuSample(uuid=uuid, lost=True)
            for uuid, card in self._cards.items()
            if smi_output.names_as_lost(output, card.bus_id)
        )
