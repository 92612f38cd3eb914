"""What workers inherit from the way their node was started, and what becomes of a forkserver that was started otherwise."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys

import pytest
from msgspec.structs import replace

from distroml.model import levels
from distroml.runtime.agent.processes.spawner import environment
from distroml.runtime.control.forkserver_messages import Close
from distroml.runtime.control.messages import encode_frame
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.spec import Distributed, JobSpec
from distroml.spec.health import Health
from tests.runtime.agent import test_readoption as readoption
from tests.runtime.agent.test_readoption import Ears, lives, plan, two_workers


@pytest.mark.parametrize(
    ("inherited", "seed"),
    [({}, "0"), ({"PYTHONHASHSEED": "random"}, "0"), ({"PYTHONHASHSEED": "7"}, "7")],
)
def test_sets_have_one_order_on_all_nodes(inherited: dict[str, str], seed: str) -> None:
    made = environment({"HOME": "/root"} | inherited)
    assert (made["HOME"], made["PYTHONHASHSEED"]) == ("/root", seed)


def test_malloc_is_tuned_for_workers_but_not_for_scripts_nor_against_the_nodes_word() -> None:
    made = environment({})
    assert "glibc.malloc.hugetlb=1" in made["GLIBC_TUNABLES"]
    assert "GLIBC_TUNABLES" not in torchrun_env.inherited(made, "python")
    own = environment({"GLIBC_TUNABLES": ""})
    assert own["GLIBC_TUNABLES"] == torchrun_env.inherited(own, "python")["GLIBC_TUNABLES"] == ""


def test_the_nodes_token_reaches_no_worker() -> None:
    names = ("DISTROML_TOKEN", "\ufeffDISTROML_TOKEN", "DISTROML_TOKEN_FILE")
    assert "private" not in environment(dict.fromkeys(names, "private")).values()


OF_A_LEVEL = """
from distroml.runtime.control import messages
forkserver.levels.NEWEST = {level}
feed = messages.FrameReader.feed
def strict(self, data):
    assert b"notes" not in data, "it knows no such field"
    return feed(self, data)
messages.FrameReader.feed = strict
"""


@pytest.fixture
async def adopt(tmp_path, monkeypatch):
    """An agent that finds two workers, and their forkserver with this much changed."""
    agents = []

    async def adopt(change):
        *before, last = readoption.STUB.strip().splitlines()
        with monkeypatch.context() as patch:
            patch.setattr(readoption, "STUB", "\n".join((*before, change, last)))
            first, pids = await two_workers(tmp_path)
        await first.spawner.die()
        agents.append(Ears(tmp_path))
        return agents[0], pids

    yield adopt
    await agents[0].spawner.stop()


@pytest.mark.parametrize("level", [3, 4])
async def test_fields_that_are_for_nodes_are_kept_from_an_older_forkserver(
    adopt, tmp_path, monkeypatch, level
):
    assert levels.NEWEST == 19, "raise WORKER_LEVEL if workers may act on a field of the new level"
    # Level 5 is for nodes.
    monkeypatch.setattr("distroml.runtime.agent.processes.spawner.WORKER_LEVEL", 4)
    ears, pids = await adopt(OF_A_LEVEL.format(level=level))
    await ears.until("ready")
    spec = JobSpec(project="vision", notes="first try")
    assert ears.spawner.ready_for(spec)
    ears.spawner.spawn(replace(plan(tmp_path, 3), spec=spec))
    await ears.until("spawned")
    assert all(map(lives, pids))


async def test_outdated_forkserver_is_replaced_only_when_idle(adopt):
    ears, pids = await adopt(OF_A_LEVEL.format(level=3))
    await ears.until("ready")
    script = JobSpec(script="python train.py")
    for count, pid in enumerate(pids, 1):
        assert not ears.spawner.ready_for(script)
        assert ears.spawner.ready_for(JobSpec())
        os.kill(pid, signal.SIGKILL)
        await ears.until("exited", count)
    assert not ears.spawner.ready_for(script)
    await ears.until("ready", 2)
    assert ears.spawner.ready_for(script)


async def test_level_15_forkserver_gets_no_skips_that_it_would_ignore(adopt):
    ears, _ = await adopt(OF_A_LEVEL.format(level=15))
    await ears.until("ready")
    spec = JobSpec(health=Health(skip_steps=(3,)))
    assert ears.spawner.ready_for(spec)
    assert not ears.spawner.ready_for(replace(spec, distributed=Distributed(strategy="diloco")))


@pytest.mark.slow
def test_forkserver_closed_during_imports_keeps_its_successors_socket(tmp_path):
    (path := tmp_path / "socket").write_text("of the next forkserver")
    ours, theirs = socket.socketpair()
    with ours:
        ours.sendall(encode_frame(Close()))
    with theirs:
        module, fd = "distroml.runtime.worker.forkserver", theirs.fileno()
        command = [sys.executable, "-m", module, "--fd", str(fd), "--listen", path]
        subprocess.run(command, pass_fds=[fd], timeout=120, check=True)
    assert path.is_file()


@pytest.mark.integration
async def test_workers_that_were_confined_otherwise_are_not_adopted(adopt):
    ears, _ = await adopt("")
    ears.spawner._isolation = "other settings"
    await ears.until("lost")
    assert ("ready",) not in ears.told
