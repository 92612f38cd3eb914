"""A completed job becomes a version, whatever interrupts that."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from distroml.errors import FilesAway, FilesLost, InvalidDataset, OutcomeUnknown, Unavailable
from distroml.model import Job, levels
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task import DatasetTask
from distroml.model.datasets.task_jobs import Order
from distroml.runtime.datasets.index import PREPARED, Index
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry import finishing, results
from distroml.runtime.datasets.registry.finishing import Finisher, finisher_of
from distroml.runtime.datasets.stores.opening import open_store
from tests.builders import Log, drain, node
from tests.consensus.dataset_commands import URL, complete, start
from tests.http.node import until
from tests.runtime.datasets.samples import write_dataset


class Rig:
    """A log with a completed task. ``faults`` are raised once each, by the step of their name."""

    def __init__(self, directory: Path) -> None:
        self.index = build_index(open_store(str(write_dataset("jsonl", directory))), Parsing())
        self.log, self.now_s, self.acts = Log(), 0.0, True
        self.faults: dict[str, Exception] = {}
        self.scans: bytes | None = None
        self.log.ok(node("a"))
        self.add("job-1")
        self.finisher = Finisher(
            state=lambda: self.log.state,
            acts=lambda: self.acts,
            propose=self._propose,
            outcome_of=self._outcome_of,
            store=self._store,
            monotonic=lambda: self.now_s,
        )

    @property
    def task(self) -> DatasetTask:
        return self.log.state.dataset_tasks["job-1"]

    def add(self, job_id: str) -> None:
        self.log.ok(start(job_id))
        complete(self.log.ok, job_id)

    async def round(self, after_s: float = 0.0) -> None:
        self.now_s += after_s
        for job, order in self.finisher.due():
            await self.finisher.finish(job, order)

    def _step(self, name: str) -> None:
        if name in self.faults:
            raise self.faults.pop(name)

    async def _outcome_of(self, job: Job, order: Order) -> results.Outcome:
        self._step("read")
        return results.Outcome(URL, self.index, ("a note",), b"scans")

    async def _store(self, index: Index, scans: bytes) -> str:
        self._step("store")
        self.scans = scans
        return "1" * 64

    async def _propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        self._step("propose")
        outcome = self.log.ok(command).outcome
        self._step("answer")
        return outcome


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path)


@pytest.mark.parametrize(
    ("step", "fault"),
    [
        ("read", FilesAway("b is down")),
        ("store", Unavailable("no copy")),
        ("propose", Unavailable("no leader")),
        ("answer", OutcomeUnknown("no answer")),
    ],
)
async def test_an_interruption_only_costs_time(rig: Rig, step: str, fault: Exception) -> None:
    rig.faults[step] = fault
    await rig.round()
    assert rig.finisher.due() == []
    await rig.round(after_s=finishing.RETRY_S)
    [version] = rig.log.state.datasets["default"].all_versions()
    assert (rig.task.dataset, rig.task.notes) == (version, ("a note",))
    assert (version.digest, version.extent) == (rig.index.digest, rig.index.extent)


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (InvalidDataset("line 3 is broken"), "line 3 is broken"),
        (FilesLost("no good copy"), "no good copy"),
        (ZeroDivisionError(), "ZeroDivisionError"),
    ],
)
async def test_what_cannot_get_better_fails_the_task(rig: Rig, fault: Exception, said: str) -> None:
    rig.faults["read"] = fault
    await rig.round()
    assert (rig.task.status, rig.log.state.datasets) == ("failed", {})
    assert said in rig.task.reason


@pytest.mark.parametrize("kind", ["audio", "npy", "images"])
async def test_older_nodes_get_no_version_that_they_cannot_read(
    rig: Rig, kind: str, tmp_path: Path
) -> None:
    place = write_dataset(kind, tmp_path / kind, samples=1, files=1)
    if kind == "images":
        (place / "metadata.csv").write_text("file_name,text\npart-00000/00000000.png,a\n")
    rig.index = build_index(open_store(str(place)), Parsing())
    assert not levels.unreadable(10, kind, rig.index.summary.settings)
    rig.log.state = msgspec.structs.replace(rig.log.state, level=9)
    await rig.round()
    assert (rig.task.status, rig.log.state.datasets) == ("failed", {})
    assert "distroml upgrade finish" in rig.task.reason


def test_prepared_format_is_unreadable_below_level_10() -> None:
    assert "of the format samples" in levels.unreadable(9, PREPARED, {})
    assert not levels.unreadable(10, PREPARED, {})
    assert not levels.unreadable(9, "tokens", {})


async def test_task_fails_once_its_files_are_unavailable_for_too_long(rig: Rig) -> None:
    for after_s, status in ((0, "running"), (finishing.GIVE_UP_S - 1, "running"), (60, "failed")):
        rig.faults["read"] = FilesAway("b is down")
        await rig.round(after_s)
        assert rig.task.status == status
    assert "b is down" in rig.task.reason


@pytest.mark.integration
async def test_the_loop_finishes_more_tasks_than_it_takes_at_a_time(rig: Rig) -> None:
    rig.acts = False
    assert rig.finisher.due() == []
    for number in range(finishing.MAX_FINISHING):
        rig.add(f"job-more-{number}")
    rig.acts, loop = True, asyncio.create_task(rig.finisher.run())
    try:
        tasks = lambda: rig.log.state.dataset_tasks.values()  # noqa: E731
        await until(lambda: all(one.status == "done" for one in tasks()), "all are done")
    finally:
        loop.cancel()


def test_a_leader_without_slots_leaves_it_to_a_node_that_has_some() -> None:
    log = Log()
    log.ok(node("a", slots=0))
    assert finisher_of(log.state.nodes, "a") == "a"
    for name in "bcd":
        log.ok(node(name))
    log.ok(drain("b"))
    assert [finisher_of(log.state.nodes, one) for one in ("a", "d", None)] == ["c", "d", None]


@pytest.mark.parametrize(("level", "kept"), [(9, b""), (10, b"scans")])
async def test_scans_are_kept_once_all_nodes_can_open_their_tree(
    tmp_path: Path, level: int, kept: bytes
) -> None:
    rig = Rig(tmp_path)
    rig.log.state = replace(rig.log.state, level=level)
    await rig.round()
    assert (rig.task.status, rig.scans) == ("done", kept)
