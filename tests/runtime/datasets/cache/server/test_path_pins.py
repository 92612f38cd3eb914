"""A job that opens a dataset by path reads the same samples after a restart, or is told that it does not."""

import os
import pickle
from asyncio import to_thread
from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

import distroml
from distroml.consensus.handlers.pins import inheriting
from distroml.runtime.datasets.cache.address import VARIABLE
from distroml.runtime.datasets.cache.server import handler
from distroml.runtime.datasets.registry import paths
from distroml.runtime.datasets.stores.opening import open_store
from distroml.runtime.storage.blobs.roots import indexes_of
from distroml.spec import JobSpec
from tests.runtime.datasets.cache.server.world import JOB, World, fresh_url

RESTARTED_AT = 1000.0


class Script:
    """Plays the successive processes of a job."""

    def __init__(self, world, monkeypatch):
        self.world, self._patch, self.place = world, monkeypatch, world.root / "data"

    def start(self, generation, run_dir="run"):
        job = self.world.state.jobs[JOB]
        formed = replace(job.generation, number=generation, formed_at=RESTARTED_AT)
        self.world.change(jobs={JOB: replace(job, generation=formed)})
        address = replace(self.world.link().address, run_dir=str(self.world.root / run_dir))
        self._patch.setenv(VARIABLE, msgspec.json.encode(address).decode())
        self._patch.setattr(paths, "_opens", Counter())
        self._patch.setattr(paths, "_first_seen", {})

    def write(self, name, numbers):
        open_store(self.place).write(name, b"".join(b'{"i": %d}\n' % one for one in numbers))

    async def read(self, **options):
        data = await to_thread(distroml.dataset, self.place, **options)
        data = pickle.loads(pickle.dumps(data))  # as for a spawned worker of a DataLoader
        return [int(one) for batch in data.batches(10) for one in batch["i"]]


@pytest.fixture
async def script(tmp_path, monkeypatch):
    monkeypatch.setenv("DISTROML_CACHE_DIR", str(tmp_path / "cache"))
    async with World(tmp_path) as world:
        world.start()
        world.run(JOB, spec=JobSpec(script="python t.py"))
        script = Script(world, monkeypatch)
        script.start(1)
        script.write("b.jsonl", range(20))
        yield script


@pytest.mark.integration
@pytest.mark.parametrize("name", ["a.jsonl", "b.jsonl"], ids=["added", "appended"])
@pytest.mark.parametrize("in_bucket", [False, pytest.param(True, marks=pytest.mark.integration)])
async def test_a_restart_leaves_out_what_is_new(script, name, in_bucket, caplog, request):
    if in_bucket:
        script.place = fresh_url(request.getfixturevalue("proxy"))
        script.write("b.jsonl", range(20))
    before = await script.read()
    assert len(indexes_of(script.world.state)) == 1
    script.write(name, range(25))
    script.start(2)
    assert len(await script.read(pin=False)) > 20
    assert await script.read() == before
    assert f"left out: {name}" in caplog.text


@pytest.mark.integration
async def test_a_restart_sees_new_files_at_the_same_open_as_an_undisturbed_run(script, caplog):
    before = [await script.read(), await script.read()]
    script.write("c.jsonl", [20])
    script.start(2)
    assert [await script.read(), await script.read()] == before
    assert len(await script.read()) == 21
    script.start(3)
    assert len(await script.read()) == 21
    assert "has opened it with different files" in caplog.text


async def test_without_a_restart_each_process_reads_what_is_there(script, caplog):
    await script.read()
    script.write("c.jsonl", [20])
    script.start(1)
    assert len(await script.read()) == 21
    assert not caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("numbers", [range(5), range(19, -1, -1)], ids=["shorter", "same size"])
async def test_rewritten_files_are_read_with_a_warning_and_pinned(script, numbers, caplog):
    await script.read()
    script.write("b.jsonl", numbers)
    script.start(2)
    rewritten = await script.read()
    assert "is read as it is now" in caplog.text
    script.write("c.jsonl", [20])
    script.start(3)
    assert await script.read() == rewritten


@pytest.mark.integration
@pytest.mark.parametrize(("written_at", "count"), [(RESTARTED_AT - 1, 20), (RESTARTED_AT + 1, 21)])
async def test_a_working_directory_moves_and_its_script_reads_what_it_has_just_written(
    script, written_at, count
):
    script.start(1, run_dir="data")
    await script.read()
    script.place = script.place.rename(script.world.root / "moved")
    script.write("c.jsonl", [20])
    os.utime(script.place / "c.jsonl", (written_at, written_at))
    script.start(2, run_dir="moved")
    assert len(await script.read()) == count


@pytest.mark.integration
async def test_a_restarted_process_sees_files_that_appear_between_its_opens(script):
    """Survivors of a recovery in place see them too, and have opened the path more often."""
    await script.read()
    await script.read()
    script.start(2)
    await script.read()
    script.write("c.jsonl", [20])
    assert [len(await script.read()), len(await script.read())] == [21, 21]


@pytest.mark.integration
@pytest.mark.parametrize(("field", "added"), [("continues", 1), ("continues", 0), ("after", 1)])
async def test_a_new_job_pins_what_is_there_and_warns_if_it_continues_on_other_files(
    script, field, added, caplog
):
    await script.read()
    state = script.world.state
    new = replace(state.jobs[JOB], spec=JobSpec(script="python t.py", **{field: JOB}), path_pins={})
    script.world.change(jobs={JOB: inheriting(state, new)})
    script.write("b.jsonl", range(20 + added))
    script.start(1)
    assert len(await script.read()) == 20 + added
    assert ("the job that this one continues" in caplog.text) == (
        field == "continues" and added > 0
    )
    script.write("c.jsonl", [30])
    script.start(2)
    assert len(await script.read()) == 20 + added


@pytest.mark.integration
@pytest.mark.parametrize("obstacle", ["no leader", "node away", "limit", "upgrade"])
async def test_a_path_that_cannot_be_pinned_is_read_anyway(script, obstacle, monkeypatch, caplog):
    monkeypatch.setattr(paths, "NODE_AWAY_LIMIT_S", 0.0)
    script.world.has_leader = obstacle != "no leader"
    if obstacle == "node away":
        await script.world.stop()
    elif obstacle == "limit":
        monkeypatch.setattr(handler, "MAX_PINS", 0)
    elif obstacle == "upgrade":
        script.world.change(level=16)
    assert len(await script.read()) == 20
    assert not script.world.state.jobs[JOB].path_pins
    assert ("is not pinned" in caplog.text) == (obstacle != "upgrade")
