"""``TrainingOrchestrator`` against a real HTTP server."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from distroml import BarrierTimeout, TrainingOrchestrator, WorkerFenced, WorkerLost
from distroml.client import AsyncClient
from distroml.errors import Conflict, CorruptCheckpoint, InvalidRequest, StoreError
from distroml.runtime.storage.stores.file import FileStore
from tests.http.node import Api, MemoryNode, served

Launch = Callable[..., Awaitable[list[TrainingOrchestrator]]]

NEVER_CLOSED = """
import asyncio, sys
from distroml import TrainingOrchestrator

orch = TrainingOrchestrator(worker_id="worker-0", coordinator_url=sys.argv[1], world_size=1, rank=0)
asyncio.run(orch.register_worker(ip="127.0.0.1", port=8080))
asyncio.run(orch.barrier("start"))
assert "torch" not in sys.modules
"""


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    async with served(MemoryNode()) as api:
        yield api


@pytest.fixture
async def launch(api: Api) -> AsyncIterator[Launch]:
    async with AsyncExitStack() as stack:

        async def start(*ranks: int, world_size: int = 2) -> list[TrainingOrchestrator]:
            made = [
                TrainingOrchestrator(f"worker-{rank}", api.base, world_size, rank, group="g")
                for rank in ranks
            ]
            for one in made:
                await stack.enter_async_context(one)
                await one.register_worker("127.0.0.1", 9000 + one.rank)
            return made

        yield start


@pytest.mark.integration
async def test_a_script_runs_twice_without_closing_and_without_torch(api: Api) -> None:
    url = api.base.replace("127.0.0.1", "localhost")
    command = [sys.executable, "-W", "error", "-c", NEVER_CLOSED, url]
    for generation in (1, 2):
        done = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=60
        )
        assert (done.returncode, done.stderr) == (0, "")
        (group,) = (await api.get("/api/worker-groups")).json["groups"]
        assert (group["generation"], group["alive"]) == (generation, 0)


async def test_names_are_used_in_a_loop_and_after_a_restart_of_all(launch: Launch) -> None:
    async def work(orch: TrainingOrchestrator) -> None:
        for step in range(3):
            await orch.barrier("step")
            assert await orch.agree("step", [step, orch.rank], rule="gather") == [
                [step, 0],
                [step, 1],
            ]
        assert [one["port"] for one in await orch.workers()] == [9000, 9001]

    for _ in range(2):
        await asyncio.gather(*map(work, await launch(0, 1)))


async def test_a_timeout_names_who_is_missing_and_the_arrival_stands(launch: Launch) -> None:
    (first,) = await launch(0, world_size=3)
    with pytest.raises(BarrierTimeout, match="ranks 1-2 did not reach agreement 'seed'"):
        await first.agree("seed", 0, timeout_s=0.01)
    second, third = await launch(1, 2, world_size=3)
    with pytest.raises(BarrierTimeout, match="ranks 0, 2 "):
        await second.agree("seed", 1, timeout_s=0)
    assert list(await asyncio.gather(first.agree("seed", 0), third.agree("seed", 2))) == [1, 1]
    assert await second.agree("seed", 1) == 1


async def test_restart_fences_the_old_worker_and_survivors_register_again(launch: Launch) -> None:
    survivor, old = await launch(0, 1)
    await asyncio.gather(survivor.barrier(), old.barrier())
    (new,) = await launch(1)
    for call in (old.barrier, old.heartbeat, old.register_worker):
        with pytest.raises(WorkerFenced):
            await call()
    await old.close()
    with pytest.raises(WorkerLost, match=r"'worker-1' \(rank 1\) was restarted"):
        await survivor.barrier()
    await survivor.register_worker()
    await asyncio.gather(survivor.barrier(), new.barrier())
    await new.close()
    assert (await survivor.heartbeat())["lost"] == [1]


async def test_the_committed_checkpoint_outlives_those_that_are_not(
    launch: Launch, tmp_path: Path
) -> None:
    async def save(ranks: list[TrainingOrchestrator], step: int, **options: Any) -> None:
        await asyncio.gather(
            *(
                one.save_checkpoint(
                    tmp_path, bytes([step, one.rank]), step=step, keep_last=1, **options
                )
                for one in ranks
            )
        )

    ranks = await launch(0, 1)
    assert await ranks[0].load_checkpoint(tmp_path) is None
    await save(ranks, 1)
    await save(ranks, 1)
    for step in (2, 3):
        with pytest.raises(BarrierTimeout, match=f"rank 1 did not reach checkpoint {step}"):
            await save(ranks[:1], step, timeout_s=0)
        ranks = await launch(0, 1)
        assert [await one.load_checkpoint(tmp_path) for one in ranks] == [
            (1, b"\1\0"),
            (1, b"\1\1"),
        ]
    await save(ranks, 3)
    _, of_rank_1 = (tmp_path / path for path in FileStore(tmp_path).list(""))

    (alone,) = await launch(0, world_size=1)
    with pytest.raises(Conflict, match="saved with world size 2"):
        await alone.load_checkpoint(tmp_path)
    assert await alone.load_checkpoint(tmp_path, rank=1) == (3, b"\3\1")
    with pytest.raises(StoreError, match="distroml workers rm g"):
        await alone.load_checkpoint(tmp_path / "elsewhere", rank=1)
    of_rank_1.write_bytes(b"\3\2")
    with pytest.raises(CorruptCheckpoint):
        await alone.load_checkpoint(tmp_path, rank=1)


@pytest.mark.integration
async def test_the_api_gives_the_same_shards(launch: Launch, api: Api) -> None:
    (orch,) = await launch(1)
    async with AsyncClient(api.base) as client:
        answer = await client.shards(6100, 3, rank=1, world_size=2, epoch=4, seed=5, dataset="d")
    own = orch.shards(6100, 3, epoch=4, seed=5, dataset="d")
    assert [one["start"] for one in answer["shards"]] == [one.start for one in own]
    with pytest.raises(InvalidRequest, match="shard_size"):
        orch.shards(10, 0)


async def test_a_bad_value_is_refused_and_uses_up_no_round(launch: Launch) -> None:
    (orch,) = await launch(0, world_size=1)
    for value, told in (
        (float("nan"), "JSON"),
        ({1}, "JSON"),
        ("1", "number"),
        ("x" * 99_000, "limit"),
    ):
        with pytest.raises(InvalidRequest, match=told):
            await orch.agree("loss", value, rule="min")
    assert await orch.agree("loss", 0.1, rule="min") == 0.1


async def test_unregistered_or_closed_orchestrator_raises_conflict(api: Api) -> None:
    async with TrainingOrchestrator(coordinator_url=api.base) as orch:
        with pytest.raises(Conflict, match="register_worker"):
            await orch.barrier()
    with pytest.raises(Conflict, match="closed"):
        await orch.register_worker()


def newest_of_last_rank(place: Path) -> Path:
    return max(place.rglob("*.bin"))


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_bytes(b"?")])
async def test_all_go_back_to_the_checkpoint_before_a_damaged_one(
    launch: Launch, tmp_path: Path, damage: Callable[[Path], object]
) -> None:
    async def save(step: int) -> None:
        await asyncio.gather(
            *(one.save_checkpoint(tmp_path, bytes([step]), step=step, keep_last=2) for one in ranks)
        )

    ranks = await launch(0, 1)
    for step in (1, 1, 2):  # a repeated call writes a second file, which is not the committed one
        await save(step)
    damage(newest_of_last_rank(tmp_path))

    ranks = lucky, unlucky = await launch(0, 1)
    with pytest.raises(StoreError, match=r"step 2, but .* is not in this location"):
        await lucky.load_checkpoint(tmp_path / "elsewhere")
    assert await lucky.load_checkpoint(tmp_path) == (2, b"\2")
    with pytest.raises(WorkerLost, match="goes back to step 1"):
        await unlucky.load_checkpoint(tmp_path)
    with pytest.raises(WorkerLost, match="found step 2 damaged"):
        await lucky.barrier()
    for one in ranks:
        await one.register_worker()
        assert await one.load_checkpoint(tmp_path) == (1, b"\1")
    await save(2)
    assert await unlucky.load_checkpoint(tmp_path) == (2, b"\2")


async def test_a_single_worker_goes_back_with_a_warning(launch: Launch, tmp_path: Path) -> None:
    (orch,) = await launch(0, world_size=1)
    for step in (1, 2):
        await orch.save_checkpoint(tmp_path, bytes([step]), step=step)
    newest_of_last_rank(tmp_path).write_bytes(b"?")
    with pytest.warns(RuntimeWarning, match=r"is damaged.*goes back to step 1"):
        assert await orch.load_checkpoint(tmp_path) == (1, b"\1")
    await orch.save_checkpoint(tmp_path, b"other", step=2)
