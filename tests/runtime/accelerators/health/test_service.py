"""A node's watch and probes, against a real log and the stand-in's ``nvidia-smi``."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from distroml.common.tasks import cancel_all
from distroml.errors import Unavailable
from distroml.model.commands import Outcome
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.nodes.gpus import Gpu, GpuState
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.health import probing, service
from distroml.runtime.accelerators.health.service import GpuHealth
from tests.builders import Log, node
from tests.standin import Host

LIMIT_S = 60.0
BUS_IDS = [f"00000000:{index + 1:02X}:00.0" for index in range(9)]


class Site:
    """One node with its GPUs and the log."""

    def __init__(self, directory: Path) -> None:
        self.host, self.log = Host(directory, 9), Log()
        self.environ = {**os.environ, "PATH": self.host.path}
        self.discovery = GpuDiscovery(self.environ)
        self.proposed: list[ReportGpu] = []
        self.refusals = 0

    @asynccontextmanager
    async def agent(self, site_command: Sequence[str] = ()) -> AsyncIterator[None]:
        await self.discovery.refresh()
        if not self.log.state.nodes:
            self.log.ok(node("a"))
            self.log.ok(RegisterGpus(node="a", incarnation=1, devices=self.discovery.devices))
        self.health = GpuHealth(
            "a",
            self.discovery,
            gpus=lambda: self.log.state.nodes["a"].gpus,
            propose=self._propose,
            environ=self.environ,
            limit_s=LIMIT_S,
            site_command=site_command,
        )
        task = asyncio.create_task(self.health.run())
        await asyncio.sleep(0)
        try:
            yield
        finally:
            await cancel_all([task])

    async def _propose(self, command: ReportGpu) -> Outcome:
        if self.refusals:
            self.refusals -= 1
            raise Unavailable("There is no leader.")
        self.proposed.append(command)
        return self.log(command).outcome

    def gpu(self, index: int) -> Gpu:
        return self.log.state.nodes["a"].gpus[index]

    def suspect(self, index: int) -> None:
        uuid = self.host.uuids[index]
        self.log.ok(ReportGpu(node="a", uuid=uuid, finding=Finding.SUSPECT, reason=""))
        self.health.check()

    async def reason_once(self, index: int, state: GpuState) -> str:
        await until(lambda: self.gpu(index).state is state, f"GPU {index} to be {state}")
        return self.gpu(index).reason


async def until(condition: Callable[[], object], what: str) -> None:
    for _ in range(int(LIMIT_S / 0.01)):
        if condition():
            return
        await asyncio.sleep(0.01)
    pytest.fail(f"waited in vain for {what}")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(service, "RETRY_S", 0.0)
    monkeypatch.setattr(service, "PROBE_PAUSES_S", (0.0, 0.0))
    probes(monkeypatch, "echo probe:passed")
    return Site(tmp_path)


def probes(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    monkeypatch.setattr(probing, "PROBE", ("sh", "-c", script))


async def test_what_the_driver_finds_quarantines_even_during_an_election(site: Site) -> None:
    async with site.agent():
        site.refusals = 2
        site.host.break_gpu(0)
        site.host.ask_for_reset(1)
        site.host.lose_gpu(2)
        await site.discovery.refresh()
        assert [await site.reason_once(index, GpuState.QUARANTINED) for index in range(3)] == [
            "1 new uncorrectable ECC error",
            "the driver asks for: Reset",
            "the driver has lost it",
        ]


async def test_old_ecc_errors_and_a_failing_driver_quarantine_nothing(site: Site) -> None:
    site.host.break_gpu(0)
    async with site.agent():
        site.host.break_gpu(1)
        await site.discovery.refresh()
        await site.reason_once(1, GpuState.QUARANTINED)
        back = SetGpuState(node="a", uuid=site.host.uuids[1], reason="", state=GpuState.HEALTHY)
        site.log.ok(back)
        site.host.break_driver()
        await site.discovery.refresh()
        site.host.repair_driver()
        site.host.ask_for_reset(8)
        await site.discovery.refresh()
        await site.reason_once(8, GpuState.QUARANTINED)
    assert [one.uuid for one in site.proposed] == [site.host.uuids[1], site.host.uuids[8]]


@pytest.mark.integration
async def test_xid_errors_quarantine_unless_programs_cause_them(
    site: Site, tmp_path: Path, nvml: dict[str, str]
) -> None:
    xids = tmp_path / "xids"
    xids.write_text(f"{BUS_IDS[0]} 13\n{BUS_IDS[0]} 109\n{BUS_IDS[1]} 74\n")
    site.environ |= nvml | {"XIDS": str(xids)}
    async with site.agent():
        assert await site.reason_once(1, GpuState.QUARANTINED) == "the driver reported Xid 74"
    assert site.gpu(0).is_usable


@pytest.mark.integration
@pytest.mark.parametrize(
    "out", [{"state": GpuState.QUARANTINED}, {"drained": True}], ids=["quarantined", "drained"]
)
async def test_the_watch_lets_go_of_a_gpu_that_may_have_to_be_reset(
    site: Site, tmp_path: Path, nvml: dict[str, str], out: dict[str, object]
) -> None:
    (log := tmp_path / "held").touch()
    site.environ |= nvml | {"HELD": str(log)}

    def held() -> list[str]:
        lines = [line.split() for line in log.read_text().splitlines()]
        # One look at each process, since it may end between two of its lines.
        alive = {pid for pid in dict(lines) if Path("/proc", pid).exists()}
        return [name for pid, name in lines if pid in alive]

    def set_gpu(**fields: object) -> None:
        site.log.ok(SetGpuState(node="a", uuid=site.host.uuids[0], reason="", **fields))
        site.health.check()

    async with site.agent():
        await until(lambda: len(held()) == 9, "all GPUs to be watched")
        set_gpu(**out)
        await until(lambda: len(held()) == 8, "the GPU to be let go")
        assert held() == BUS_IDS[1:]  # NVML's search for a UUID may open other GPUs
        set_gpu(state=GpuState.HEALTHY, drained=False)
        await until(lambda: held() == BUS_IDS, "it to be watched again")


@pytest.mark.parametrize(
    ("check", "state"), [("true", GpuState.HEALTHY), ("false", GpuState.QUARANTINED)]
)
async def test_a_probe_decides_on_an_xid_error_that_may_be_a_programs(
    site: Site, monkeypatch: pytest.MonkeyPatch, check: str, state: GpuState
) -> None:
    reader = ("sh", "-c", f"echo {site.host.uuids[0]} 69")
    monkeypatch.setattr("distroml.runtime.accelerators.health.xids.READER", reader)
    async with site.agent([check]):
        await until(lambda: len(site.proposed) == 2, "a suspicion and its probe")
    assert (site.proposed[0].finding, site.gpu(0).state) == (Finding.SUSPECT, state)


async def test_the_next_agent_repeats_a_probe_that_was_interrupted(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes(monkeypatch, f"touch {tmp_path}/began; sleep 600")
    async with site.agent():
        site.suspect(0)
        await until((tmp_path / "began").exists, "the probe to begin")
    probes(monkeypatch, "echo probe:passed")
    async with site.agent():
        assert await site.reason_once(0, GpuState.HEALTHY) == "it passed its probe"


async def test_a_probe_that_cannot_run_is_repeated_and_quarantines_nothing(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes(monkeypatch, f"echo >> {tmp_path}/runs; echo probe:unable out of memory")
    async with site.agent():
        site.suspect(0)
        reason = await site.reason_once(0, GpuState.HEALTHY)
    assert reason == "it could not be probed: out of memory"
    assert (tmp_path / "runs").read_text() == "\n" * 3


async def test_the_sites_command_and_the_driver_outweigh_a_probe_that_passed(site: Site) -> None:
    async with site.agent(("sh", "-c", 'echo too hot; test "$DISTROML_GPU_INDEX" != 0')):
        site.suspect(0)
        reason = await site.reason_once(0, GpuState.QUARANTINED)
        assert reason == "gpu_check_command exited with code 1: too hot"
        site.host.break_gpu(1)
        site.suspect(1)
        assert "ECC" in await site.reason_once(1, GpuState.QUARANTINED)
    assert Finding.CLEARED not in {one.finding for one in site.proposed}
