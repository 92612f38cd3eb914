"""A node finds out by itself that no worker can start on it, says why, and notices when that is mended."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from distroml.cli.commands.cluster import _reason
from distroml.common.backoff import Backoff
from distroml.runtime.agent.processes import torch_trials
from distroml.runtime.agent.processes.spawner import Spawner, SpawnEvents
from distroml.runtime.worker.startup.preloading import why_unfit
from distroml.spec import JobSpec
from tests.consensus.live import until

ROOT = Path(__file__).parents[3]
WORKING = """
import socket, sys
from distroml.runtime.worker import forkserver
forkserver.Forkserver(socket.socket(fileno=int(sys.argv[1]))).run()
"""
"""A forkserver that is ready at once, since it imports nothing for workers."""


class Patched(Spawner):
    """Starts what ``program`` is, each time anew."""

    program = ""

    async def _launch(self, channel: object) -> asyncio.subprocess.Process:
        fd = channel.fileno()  # type: ignore[attr-defined]
        arguments = ("-c", self.program, str(fd))
        return await asyncio.create_subprocess_exec(sys.executable, *arguments, pass_fds=(fd,))


Started = Callable[[type[Spawner]], Spawner]


@pytest.fixture
async def started(tmp_path: Path) -> AsyncIterator[Started]:
    spawners: list[Spawner] = []
    silent = SpawnEvents(
        ready=lambda: None,
        running=lambda told: None,
        spawned=lambda worker, pid: None,
        failed=lambda worker, why: None,
        exited=lambda pid, status: None,
        lost=lambda: None,
    )

    def start(kind: type[Spawner]) -> Spawner:
        spawners.append(kind(tmp_path / "forkserver.log", silent, tmp_path / "forkserver.sock"))
        spawners[-1].start()
        return spawners[-1]

    yield start
    for one in spawners:
        await one.stop()


@pytest.mark.integration
async def test_a_broken_torch_is_named_and_keeps_only_adapters_away_until_it_is_mended(
    started: Started, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise ImportError('no libgomp.so.1\\nhere')")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    mended = asyncio.Event()
    monkeypatch.setattr(f"{Spawner.__module__}.await_usable_torch", lambda environ: mended.wait())
    spawner = started(Spawner)
    await until(lambda: spawner.ready, "a forkserver without torch", 60.0)
    assert (spawner.unfit, spawner.unfit_for_adapters) == ("", "ImportError: no libgomp.so.1 here")
    assert spawner.ready_for(JobSpec(script="train.py"))
    assert not spawner.ready_for(JobSpec())

    monkeypatch.setattr(Spawner, "_launch", Patched._launch)
    monkeypatch.setattr(Spawner, "program", WORKING, raising=False)
    mended.set()
    await until(lambda: spawner.ready_for(JobSpec()), "a forkserver for adapters", 60.0)


async def test_torch_is_tried_until_it_can_be_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trials = tmp_path / "trials"
    third_passes = (
        f"f = open({str(trials)!r}, 'ab'); f.write(b'x'); f.flush(); assert f.tell() == 3"
    )
    monkeypatch.setattr(torch_trials, "TRIAL", third_passes)
    monkeypatch.setattr(torch_trials, "POLL_S", 0.001)
    monkeypatch.setattr(torch_trials, "PAUSES", Backoff(first_s=0.001, limit_s=0.001))
    await asyncio.wait_for(torch_trials.await_usable_torch(os.environ), 60)
    assert trials.read_text() == "xxx"


@pytest.mark.integration
async def test_a_forkserver_that_dies_of_its_imports_is_tried_again(started: Started) -> None:
    Patched.program = "import os; os.kill(os.getpid(), 4)"
    spawner = started(Patched)
    await until(lambda: spawner.unfit != "", "why no worker can start", 60.0)
    assert spawner.unfit == "its forkserver was killed by SIGILL"
    Patched.program = WORKING
    await until(lambda: spawner.ready, "a forkserver that works", 60.0)
    assert spawner.unfit == ""


def test_a_client_that_is_to_train_is_told_what_to_install() -> None:
    missing = ModuleNotFoundError("No module named 'torch'", name="torch")
    assert why_unfit(missing) == "torch is not installed: pip install . in DistroML's repository"
    other = ModuleNotFoundError("No module named 'mine'", name="mine")
    assert why_unfit(other) == "ModuleNotFoundError: No module named 'mine'"


def test_the_list_of_nodes_shows_a_warning_about_torch_where_there_is_one() -> None:
    older = {"status": "ALIVE", "connected": True, "reason": "joined"}
    assert _reason(older) == _reason(older | {"torch_warning": ""}) == "joined"
    assert _reason(older | {"torch_warning": "torch lacks it"}) == "joined; torch lacks it"
