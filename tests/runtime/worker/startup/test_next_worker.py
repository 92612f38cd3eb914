"""The process that the forkserver forks ahead becomes the next worker, and no job depends on it."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from distroml.runtime.worker.startup import next_worker
from tests.runtime.worker.agent_stub import AgentStub, StubWorker
from tests.runtime.worker.test_training import finished, spec_of

pytestmark = pytest.mark.integration


def _waiting(agent: AgentStub) -> int:
    """The pid of the process that was forked ahead, once there is one."""
    children = Path(f"/proc/{agent.ready_pid}/task/{agent.ready_pid}/children")

    def names() -> dict[str, int]:
        pids = children.read_text().split()
        return {Path(f"/proc/{pid}/comm").read_text().strip(): int(pid) for pid in pids}

    agent.wait_until(lambda: next_worker.NAME in names(), "a process to be forked ahead")
    return names()[next_worker.NAME]


def _trained(agent: AgentStub, env: dict[str, str]) -> StubWorker:
    agent.env = env
    (worker,) = finished(agent.run(spec_of(1, steps=3)))
    return worker


def test_preforked_process_becomes_the_next_worker(agent: AgentStub) -> None:
    waiting = _waiting(agent)
    assert _trained(agent, {}).pid == waiting


@pytest.mark.parametrize("trouble", ["killed", "large plan"])
def test_unusable_preforked_process_is_replaced(agent: AgentStub, trouble: str) -> None:
    waiting, env = _waiting(agent), {}
    if trouble == "killed":
        os.kill(waiting, signal.SIGKILL)
        agent.wait_until(lambda: not Path(f"/proc/{waiting}").exists(), "it to be reaped")
    else:
        env = {"LARGE": "x" * next_worker.MAX_SPAWN_BYTES}
    assert _trained(agent, env).pid != waiting
    assert not Path(f"/proc/{waiting}").exists()
    assert _waiting(agent) != waiting


def test_preforked_process_holds_no_socket_of_the_forkserver(agent: AgentStub) -> None:
    """With a copy of the agent's socket, that connection would outlive the forkserver's use of it."""

    def sockets(pid: int | None) -> set[str]:
        held = (one for one in Path(f"/proc/{pid}/fd").iterdir() if int(one.name) > 2)
        return {link for one in held if (link := os.readlink(one)).startswith("socket:")}

    standard = {os.readlink(f"/proc/{agent.ready_pid}/fd/{one}") for one in range(3)}
    assert not sockets(_waiting(agent)) & sockets(agent.ready_pid) - standard
