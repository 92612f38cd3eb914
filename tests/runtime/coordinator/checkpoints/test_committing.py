"""The leader's writes to stores that fail, hang or come back: what is tried again, for how long, and what is given up."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import UNSET

from distroml.common.backoff import Backoff
from distroml.consensus.state import ClusterState
from distroml.errors import StoreError
from distroml.model import Checkpoint
from distroml.model.commands import AnyCommand, CommitCheckpoint, Outcome
from distroml.model.reports import ShardFact
from distroml.runtime.checkpoint.commit import write_manifest
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.coordinator.checkpoints import committing
from distroml.runtime.coordinator.checkpoints.committing import Committer
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.interface import MissingFile, Stored
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec import Checkpointing
from tests.builders import Log, checkpoint, submit
from tests.consensus.live import until
from tests.runtime.checkpoint.shards import JOB, RUN, write_shards

KEY = (JOB, 1, 100)


class Flaky(FileStore):
    """A store of which the next calls fail."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.failures: dict[str, list[Exception]] = {"read": [], "put_if_absent": []}

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self._fail("read")
        return super().read(path, offset, length)

    def put_if_absent(self, path: str, parts: object) -> Stored:
        self._fail("put_if_absent")
        return super().put_if_absent(path, parts)  # type: ignore[arg-type]

    def _fail(self, call: str) -> None:
        if self.failures[call]:
            raise self.failures[call].pop(0)


class World:
    """A committer, and a leader that decides the same again as long as that is not under way, as the reconciler does."""

    def __init__(self, root: Path) -> None:
        self.store = Flaky(root)
        self.state = ClusterState()
        self.leads = True
        self.last = False
        self.deleting = False
        self.now_s = 0.0
        self.attempts = 0
        self.proposed: list[AnyCommand] = []
        self.answer = Outcome(1)
        self.shards: tuple[ShardFact, ...] = ()
        self.committer = Committer(
            Stores(self.store),
            state=lambda: self.state,
            propose=self._propose,
            done=self.decide,
            is_deleting=self._is_deleting,
            monotonic=lambda: self.now_s,
        )

    def _is_deleting(self, directory: str) -> bool:
        assert directory == checkpoint_directory(JOB, RUN, 100)
        return self.deleting

    async def _propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        self.proposed.append(command)
        return self.answer

    @property
    def committed(self) -> bool:
        return bool(self.proposed)

    def saved(self) -> World:
        self.shards = tuple(write_shards(self.store))
        return self

    def decide(self) -> None:
        if self.leads and not self.committed and KEY not in self.committer.failures:
            self.attempts += 1
            self.committer.commit(
                WriteManifest(
                    job_id=JOB,
                    run_id=RUN,
                    generation=1,
                    step=100,
                    shards=self.shards,
                    last=self.last,
                )
            )

    async def given_up(self) -> str:
        await until(lambda: KEY in self.committer.failures, "the committer to give up")
        return self.committer.failures[KEY]


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setattr(committing, "RETRY", Backoff(first_s=0.0, limit_s=0.0))
    world = World(tmp_path).saved()
    yield world
    world.leads = False
    await world.committer.stop()


@pytest.mark.parametrize("call", ["read", "put_if_absent"])
@pytest.mark.parametrize(
    "error", [StoreError("stale handle"), MissingFile("no holder answers"), OSError("no space")]
)
async def test_a_fault_that_passes_costs_no_checkpoint(
    world: World, call: str, error: Exception
) -> None:
    world.store.failures[call] = [error, error, error]
    world.decide()
    await until(lambda: world.committed, "the commit")
    assert isinstance(world.proposed[0], CommitCheckpoint)
    assert world.committer.failures == {}


async def test_a_periodic_checkpoint_is_proposed_before_a_newer_one_that_is_written_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, store, newer_is_written = Log(), FileStore(tmp_path), threading.Event()
    log.ok(submit(JOB, checkpointing=Checkpointing(keep_every_n_steps=100)))
    proposed: list[int] = []

    def write(*arguments: Any, **keywords: Any) -> Checkpoint:
        if keywords["shards"][0].step == 100:
            newer_is_written.wait(60)
        written = write_manifest(*arguments, **keywords)
        loop.call_soon_threadsafe(loop.call_later, 0.05, newer_is_written.set)
        return written

    async def propose(command: AnyCommand, timeout_s: float) -> Outcome:
        proposed.append(command.checkpoint.step)
        return Outcome(1)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(committing, "write_manifest", write)
    monkeypatch.setattr(committing, "PERIODIC_WAIT_S", 60.0)
    committer = Committer(
        Stores(store), state=lambda: log.state, propose=propose, done=lambda: None
    )
    for step in (100, 101):
        shards = tuple(write_shards(store, step))
        committer.commit(
            WriteManifest(job_id=JOB, run_id=RUN, generation=1, step=step, shards=shards)
        )
    await until(lambda: len(proposed) == 2, "both commits")
    await committer.stop()
    assert proposed == [100, 101]


async def test_a_final_checkpoint_is_tried_until_its_store_is_back(world: World) -> None:
    world.last = True
    world.store.failures["read"] = [StoreError("gone")] * 1_000_000
    world.decide()
    await until(lambda: world.attempts > 3, "some attempts")
    world.now_s += 3600
    attempts = world.attempts
    await until(lambda: world.attempts > attempts + 3, "further attempts")
    world.store.failures["read"] = []
    await until(lambda: world.committed, "the commit")


async def test_a_fault_that_stays_is_given_up_after_a_while(world: World) -> None:
    world.store.failures["read"] = [StoreError("gone")] * 1_000_000
    world.decide()
    await until(lambda: world.attempts > 3, "some attempts")
    world.now_s += committing.GIVE_UP_S - 1
    attempts = world.attempts
    await until(lambda: world.attempts > attempts + 3, "attempts until the patience is over")
    assert world.committer.failures == {}
    world.now_s += 1
    assert "gone" in await world.given_up()
    assert not world.committed


async def test_nothing_is_committed_while_older_files_of_the_same_step_are_being_deleted(
    world: World,
) -> None:
    """A shard with the same bytes as one of them may be that very file."""
    world.deleting = True
    world.decide()
    await until(lambda: world.attempts > 3, "some attempts")
    assert not world.committed
    world.deleting = False
    await until(lambda: world.committed, "the commit")


async def test_jobs_of_a_store_that_hangs_hold_up_no_other(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()

    def write(store: object, *, store_name: str, **_: object) -> Checkpoint:
        if store_name != "local":
            release.wait(30)
        return checkpoint(100)

    monkeypatch.setattr(committing, "write_manifest", write)
    try:
        for number in range(3 * committing.STORE_THREADS):
            world.committer.commit(
                WriteManifest(
                    job_id=f"hung-{number}",
                    run_id=RUN,
                    generation=1,
                    step=100,
                    shards=world.shards,
                    store=f"file://{tmp_path}",
                )
            )
        world.decide()
        await until(lambda: world.committed, "the commit of the job with a healthy store")
    finally:
        release.set()


async def test_a_store_that_never_answers_is_given_up(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()
    monkeypatch.setattr(committing, "WRITE_LIMIT_S", 0.01)
    monkeypatch.setattr(committing, "GIVE_UP_S", 0.0)
    monkeypatch.setattr(committing, "write_manifest", lambda *_, **__: release.wait(30))
    try:
        world.decide()
        assert "has not responded" in await world.given_up()
    finally:
        release.set()


async def test_shards_that_do_not_fit_together_are_given_up_at_once(world: World) -> None:
    world.shards = world.shards[:1]
    world.decide()
    assert "do not fit together" in await world.given_up()
    assert world.attempts == 1


async def test_a_refused_commit_is_given_up_at_once(world: World) -> None:
    world.answer = Outcome(1, "conflict", "behind")
    world.decide()
    assert "behind" in await world.given_up()
    assert world.attempts == 1


async def test_deposed_leader_stops_retrying_a_commit(world: World) -> None:
    world.store.failures["read"] = [StoreError("gone")] * 1_000_000
    world.decide()
    await until(lambda: world.attempts > 3, "some attempts")
    world.leads = False
    world.committer.forget_failures()
    await until(lambda: not world.committer.writing, "the attempt to end")
    assert world.committer.failures == {}
    world.now_s += 2 * committing.GIVE_UP_S
    world.store.failures["read"] = [StoreError("gone")]
    world.leads = True
    world.decide()
    await until(lambda: world.committed, "another try, after what was long ago")


async def test_an_attempt_that_a_deposed_leader_had_queued_does_not_count_in_its_next_term(
    world: World,
) -> None:
    world.store.failures["read"] = [StoreError("gone")] * 2
    world.decide()
    world.leads = False
    world.committer.forget_failures()
    await until(lambda: not world.committer.writing, "the attempt to end")
    world.now_s += 2 * committing.GIVE_UP_S
    world.leads = True
    world.decide()
    await until(lambda: world.committed or world.committer.failures, "the end of the attempts")
    assert world.committed


def test_pauses_between_attempts_grow_to_a_limit() -> None:
    pauses = [committing.RETRY.pause_s(failures) for failures in range(1, 40)]
    assert pauses[:3] == [0.5, 1.0, 2.0]
    assert pauses == sorted(pauses)
    assert max(pauses) == committing.RETRY.limit_s


@pytest.mark.parametrize(("levels", "project"), [([10], "default"), ([9], UNSET), ([9, 10], UNSET)])
async def test_a_manifest_names_its_project_once_all_leaders_would_write_the_same(
    world: World, levels: list[int], project: object
) -> None:
    """With two levels, the commit is repeated after the level was raised."""
    for level in levels:
        log = Log(level=level)
        log.ok(submit(JOB))
        world.state, world.proposed = log.state, []
        world.decide()
        await until(lambda: world.committed and not world.committer.writing, "the commit")
    assert read_manifest(world.store, world.proposed[0].checkpoint).project == project
