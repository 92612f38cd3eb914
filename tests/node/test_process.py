"""A node does not outlive the parts that it is made of, and ends in time when it is asked to."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from distroml.node import exits, lifecycle, process, registration
from distroml.node.config.checked import NodeConfig, load
from distroml.node.exits import NodeBroken, raise_for_dead
from distroml.node.lifecycle import Node

OPERATIONS = Path(__file__).parents[2] / "docs/cluster/operate.md"


async def _fails() -> None:
    raise RuntimeError("defect")


async def test_a_node_whose_part_has_died_ends_and_names_it() -> None:
    task = asyncio.create_task(_fails(), name="coordinator")
    await asyncio.wait({task})
    with pytest.raises(NodeBroken, match=r"its coordinator ended: RuntimeError\('defect'\)"):
        raise_for_dead({task})


async def test_component_task_that_returns_counts_as_dead() -> None:
    task = asyncio.create_task(asyncio.sleep(0), name="reporter")
    await asyncio.wait({task})
    with pytest.raises(NodeBroken, match="its reporter ended"):
        raise_for_dead({task})


def test_no_error_is_raised_without_dead_tasks() -> None:
    raise_for_dead(set())


def _config(directory: Path) -> NodeConfig:
    return load(["--data-dir", str(directory), "--name", "a"], {})


async def test_the_limit_of_the_stop_begins_after_ranks_have_saved_their_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[object] = []
    node = Node(_config(tmp_path), 1)

    async def leave(within_s: float | None) -> None:
        told.append("left")

    monkeypatch.setattr(lifecycle, "force_exit_after", told.append)
    monkeypatch.setattr(node.registration, "leave", leave)
    await node._leave_cluster()
    assert told == ["left", exits.STOP_LIMIT_S]


async def test_a_node_is_given_the_time_for_all_its_waits_and_no_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits: list[float] = []

    class Stoppable:
        def __init__(self, *_: object) -> None: ...

        async def run(self, stop: asyncio.Event) -> None:
            os.kill(os.getpid(), signal.SIGTERM)
            await stop.wait()

    monkeypatch.setattr(process, "Node", Stoppable)
    monkeypatch.setattr(process, "force_exit_after", limits.append)
    async with asyncio.timeout(10):
        await process._serve(_config(tmp_path))
    (limit_s,) = limits
    saved_s = registration.MOVE_TIMEOUT_S + registration.SAVE_TIMEOUT_S
    said_goodbye_s = saved_s + 2 * registration.DEREGISTER_TIMEOUT_S
    assert said_goodbye_s + exits.STOP_LIMIT_S < limit_s
    assert f"{limit_s:g} s" in OPERATIONS.read_text(), "who sets up an init system reads it there"
