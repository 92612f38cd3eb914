"""When a node registers its GPUs, and how many slots it has for them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.common.tasks import cancel_all
from distroml.errors import Unavailable
from distroml.model import commands as c
from distroml.model.levels import Feature
from distroml.model.nodes.inventory import Inventory
from distroml.node.config.checked import load
from distroml.node.features import gpus
from distroml.runtime.accelerators.discovery import GpuDiscovery
from tests.builders import Log, node
from tests.consensus.handlers.test_gpus import register
from tests.consensus.live import until
from tests.standin import Host


class Registering:
    """The node a, with a log of its own."""

    def __init__(self, environ: dict[str, str], level: int = Feature.GPU_ASSIGNMENT) -> None:
        self.log, self.refusals = Log(level=level), 0
        self.log.ok(node("a"))
        self.part = gpus.NodeGpus(
            GpuDiscovery(environ),
            node="a",
            incarnation=1,
            state=lambda: self.log.state,
            proposer=self,
        )

    async def propose(self, command: c.AnyCommand, timeout_s: float) -> c.Outcome:
        if self.refusals:
            self.refusals -= 1
            raise Unavailable("no leader")
        return self.log.ok(command).outcome

    @property
    def listed(self) -> list[str] | None:
        known = self.log.state.nodes["a"].gpus
        return None if known is None else [one.uuid for one in known]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        task = asyncio.create_task(self.part.run(600.0))
        try:
            self.part.check()
            await until(lambda: self.part.settled, "the first query")
            yield
        finally:
            await cancel_all([task])


async def test_gpus_are_registered_once_the_upgrade_is_finished_and_there_is_a_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "RETRY_S", 0.0)
    host = Host(tmp_path, 2)
    own = Registering({"PATH": host.path}, level=Feature.GPU_ASSIGNMENT - 1)
    async with own.running():
        assert own.listed is None
        own.refusals = 2
        own.log.ok(c.RaiseLevel(level=Feature.GPU_ASSIGNMENT))
        own.part.check()
        await until(lambda: own.listed == host.uuids, "the registration")


async def test_a_driver_that_fails_at_the_start_leaves_the_list_as_it_is(tmp_path: Path) -> None:
    host = Host(tmp_path, 1)
    host.break_driver()
    own = Registering({"PATH": host.path})
    own.log.ok(register(0))
    async with own.running():
        assert own.listed == ["GPU-a0"]


async def test_a_host_without_gpus_of_nvidia_registers_nothing(tmp_path: Path) -> None:
    own = Registering({"PATH": Host(tmp_path, 0).path})
    async with own.running():
        assert own.listed is None


async def test_gpus_that_the_variable_does_not_name_are_not_counted(tmp_path: Path) -> None:
    own = Registering({"PATH": Host(tmp_path, 2).path, "CUDA_VISIBLE_DEVICES": "NoDevFiles"})
    async with own.running():
        assert own.part.counted(Inventory(gpus=2)).gpus == 0


async def test_a_node_that_may_no_longer_use_its_gpus_withdraws_them() -> None:
    own = Registering({"CUDA_VISIBLE_DEVICES": "-1"})
    own.log.ok(register(0))
    async with own.running():
        await until(lambda: own.listed == [], "the withdrawal")


@pytest.mark.parametrize(("flags", "slots"), [([], 3), (["--slots", "1"], 1)])
async def test_each_gpu_has_a_slot_unless_their_number_is_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: list[str], slots: int
) -> None:
    monkeypatch.setattr(gpus, "FIRST_QUERY_S", 60.0)
    config = replace(load(["--name", "a", "--data-dir", str(tmp_path / "a"), *flags], {}), slots=1)
    discovery = gpus.discovery_for(config, {"PATH": Host(tmp_path, 3).path})
    assert (await gpus.with_slots_for_gpus(config, discovery)).slots == slots
