"""What the processes of a job get from their node, and what they do not."""

import asyncio
import os
import pickle
import socket
import threading
from asyncio import to_thread

import pytest
from msgspec.structs import replace

from distroml.errors import DataAway, DatasetChanged, InvalidDataset, NotFound, PermissionDenied
from distroml.model import JobStatus
from distroml.model.datasets.dataset import Extent, Lanes, PinnedDataset
from distroml.model.datasets.task import DatasetTask
from distroml.model.datasets.task_jobs import Order
from distroml.model.projects import Project
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.server import handler
from distroml.runtime.datasets.cache.server.budget import NodeCapacity, refusal
from distroml.runtime.datasets.cache.server.service import Confined
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.reading.opening import of_job
from distroml.spec import JobSpec, Resources
from tests.runtime.datasets.cache.server.world import (
    FILE,
    JOB,
    Data,
    World,
    fresh_url,
    is_range,
    ranges,
)
from tests.runtime.storage.stores.object_server import Fault


@pytest.fixture
async def world(tmp_path):
    async with World(tmp_path / ("long" * 30)) as made:
        made.start()
        yield made


@pytest.fixture
def data(world, proxy):
    return world.register(Data(fresh_url(proxy)))


@pytest.mark.integration
async def test_a_second_epoch_fetches_nothing_also_from_the_next_agent(world, data, proxy):
    world.run(JOB, datasets=(PinnedDataset(dataset=data.version, lanes=lanes_for(data.index.extent)),))  # fmt: skip
    [member] = await to_thread(of_job, world.link())
    assert (member.name, member.index.digest) == ("wiki@1", data.index.digest)
    await world.read(data)
    await world.read(data)
    assert world.sources() == {"store": 8000, "cache": 8000}

    supply = pickle.loads(pickle.dumps(member.supply))
    await world.stop()
    with pytest.raises(DataAway, match="Node 'a' cannot serve data right now"):
        await to_thread(supply.fetch, data.spans[0])
    world.start()
    assert await to_thread(supply.fetch, data.spans[0]) == data.chunks[0]
    assert ranges(proxy) == 8


async def test_many_askers_share_one_fetch_and_a_hung_one_holds_up_no_other(world, data, proxy):
    released = threading.Event()
    proxy.faults.append(
        Fault(lambda asked: asked.headers.get("range") == "bytes=0-999" and not released.wait(30))
    )
    askers = [asyncio.create_task(world.read(data, [0])) for _ in range(4)]
    await world.read(data, [1])
    assert not any(asker.done() for asker in askers)
    released.set()
    await asyncio.gather(*askers)
    assert world.sources() == {"store": 2000, "cache": 3000}


async def test_with_projects_caches_serve_a_hash_only_for_the_url_that_had_it(tmp_path, proxy):
    async with World(tmp_path, "ab") as world:
        world.start("a")
        world.start("b")
        world.change(projects={name: Project(name=name) for name in ("same", "other")})
        data = world.register(Data(fresh_url(proxy)))
        await world.read(data, [0])
        for project, url in (("same", data.version.url), ("other", fresh_url(proxy))):
            world.register(data, project=project, url=url)
            world.run(project, spec=JobSpec(project=project))
        for node in "ab":
            with pytest.raises(DatasetChanged):
                await world.read(data, [0], node, job_id="other")
        await world.read(data, [0, 0], "b", job_id="same")
        assert world.sources("b") == {"peer": 1000, "cache": 1000}


async def test_a_damaged_file_is_fetched_again(world, data):
    await world.read(data, [0])
    world.file_of(data, 0).write_bytes(b"\0" * 1000)
    await world.read(data, [0, 0])
    assert world.sources() == {"store": 2000, "cache": 1000}
    assert world.services["a"].cache.counts["damaged"] == 1


async def test_a_disk_that_cannot_be_used_costs_only_the_caching(world, data):
    (world.root / "a" / "chunks").touch()
    await world.read(data, [0, 0])
    assert world.sources() == {"store": 2000}


async def test_troubles_of_the_store_reach_the_job_as_what_they_are(world, data, proxy):
    proxy.faults.append(Fault(is_range, times=4, answer=(503, "SlowDown")))
    with pytest.raises(DataAway, match="HTTP 503"):
        await world.read(data, [0])
    await world.read(data, [0])
    data.store.write(FILE, b"other")
    with pytest.raises(DatasetChanged, match=FILE):
        await world.read(data, [1])
    assert world.services["a"].sources.errors == {"away": 1, "changed": 1, "refused": 0}


@pytest.mark.integration
async def test_a_running_job_keeps_its_chunks_before_one_that_has_ended(world, data, proxy):
    other = world.register(Data(fresh_url(proxy), name="code"))
    await world.stop()
    world.start(budget_bytes=10_000)
    world.run("job-2")
    await world.read(data)
    world.run(JOB, status=JobStatus.COMPLETED)
    for _ in range(2):
        await world.read(other, job_id="job-2")
    assert world.sources() == {"store": 16_000, "cache": 8000}


@pytest.mark.integration
async def test_chunks_of_shards_that_have_moved_away_go_first(tmp_path, proxy):
    async with World(tmp_path, "ab") as world:
        cache, data = world.start("a", 9000).cache, world.register(Data(fresh_url(proxy), 16))
        pinned = (PinnedDataset(dataset=data.version, lanes=Lanes(count=2, window_chunks=1)),)
        generation, spec = world.state.jobs[JOB].generation, JobSpec(resources=Resources(workers=2))
        for owners, chunks in (((0, 1), range(8)), ((1, 0), range(8, 16))):
            world.run(
                JOB, spec=spec, datasets=pinned, generation=replace(generation, owners=owners)
            )
            await world.read(data, chunks)
        assert all(span.hash in cache for span in data.spans[8:])


async def test_a_version_is_given_only_once_it_is_pinned(world, data):
    world.has_leader = False
    with pytest.raises(DataAway, match="wiki@1 cannot be pinned now"):
        await to_thread(world.link().resolve, "wiki")
    world.has_leader = True
    await to_thread(world.link().resolve, "wiki")
    assert world.state.jobs[JOB].opened == {"wiki": "wiki@1"}
    world.has_leader = False
    world.register(data, version=2)
    assert (await to_thread(world.link().resolve, "wiki")).version == 1


async def test_the_index_of_a_removed_version_of_its_lineage(world, data):
    world.run(JOB, lineage=((data.version,),))
    world.change(datasets={})
    [[version]] = await to_thread(world.link().lineage)
    assert (await to_thread(world.link().index, version)).digest == data.index.digest


async def test_a_job_gets_the_datasets_of_its_project_as_they_were_at_its_submission(world, data):
    world.register(data, version=2, log_index=11)
    world.register(data, name="theirs", project="other")
    link = world.link()
    assert (await to_thread(link.resolve, "wiki")).version == 1
    assert (await to_thread(link.resolve, "wiki@2")).version == 2
    theirs = replace(data.version, name="theirs", project="other")
    for ask in (lambda: link.index(theirs), lambda: link.supply(theirs).fetch(data.spans[0])):
        with pytest.raises(NotFound, match="Project 'default' has no dataset 'theirs'"):
            await to_thread(ask)
    with pytest.raises(PermissionDenied, match="no running job 'job-9'"):
        await world.read(data, job_id="job-9")
    world.is_current = False
    with pytest.raises(DataAway, match="catching up"):
        await world.read(data)


@pytest.mark.parametrize("change", [{"file": "../x"}, {"offset": 1}, {"hash": bytes(16)}])
async def test_a_span_that_the_index_lacks_never_reaches_the_store(world, data, proxy, change):
    with pytest.raises(InvalidDataset, match="has no such chunk"):
        await to_thread(world.link().supply(data.version).fetch, replace(data.spans[0], **change))
    assert ranges(proxy) == 0


async def test_with_project_users_the_kernel_says_who_asks(world, data, tmp_path):
    uids = {"default": os.getuid() + 1, "own": os.getuid()}
    await world.stop()
    world.start(confined=Confined(tmp_path / "agent.sock", uids))
    world.run("job-2", spec=JobSpec(project="own"))
    assert await to_thread(world.link(job_id="job-2").pinned) == ()
    with pytest.raises(PermissionDenied):
        await world.read(data)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["index", "prepare", None])
async def test_a_job_opens_only_the_place_of_its_order(world, data, proxy, monkeypatch, kind):
    monkeypatch.setattr(handler, "PAGE_FILES", 1)
    monkeypatch.setattr(wire, "MAX_READ_BYTES", 3000)
    url, large = data.version.url, os.urandom(2**20)
    if kind is not None:
        order = Order(kind=kind, project="default", name="wiki", url=url)
        world.change(dataset_tasks={JOB: DatasetTask(job_id=JOB, order=order, created_at=0.0)})
    store, link = world.link().store(url), world.link()
    refused = [
        lambda: link.store(url.replace("?", "-2?")).read(FILE, 0, 1),
        lambda: list(link.store(f"{url}&region=other").list()),
    ]
    if kind == "prepare":
        await to_thread(store.write, "made", large)
        listed = await to_thread(lambda: sorted(file[:2] for file in store.list()))
        assert listed == [("made", len(large)), (FILE, 8000)]
    else:
        refused.append(lambda: store.write("made", large))
    if kind is None:
        refused.append(lambda: store.read(FILE, 0, 1))
    else:
        assert await to_thread(store.read, FILE, 1000, 9000) == (b"".join(data.chunks[1:]), 8000)
    for use in refused:
        with pytest.raises(PermissionDenied, match="may not"):
            await to_thread(use)


@pytest.mark.parametrize("sent", [b"\xff" * 12, b"\0\0\0\1" + bytes(8) + b"\xc1"])
async def test_what_is_no_question_closes_its_connection_only(world, data, sent):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(30)
        connection.connect(world.link().address.path)
        connection.sendall(sent)
        assert connection.recv(1) == b""
    await world.read(data, [0])


def test_a_cache_below_the_working_set_is_refused_with_the_numbers(tmp_path):
    mib = 2**20
    extent = Extent(
        files=9, chunks=10**5, samples=10**8, size_bytes=10**5 * mib, largest_chunk_bytes=mib
    )
    on_disk = replace(Data(str(tmp_path)).version, extent=extent)
    in_bucket = replace(on_disk, url="s3://bucket/wiki")

    def why(version, cache_bytes, slots=2):
        pinned = [PinnedDataset(dataset=version, lanes=lanes_for(extent))]
        rooms = {
            "a": NodeCapacity(slots, cache_bytes),
            "b": NodeCapacity(2, 2**40),
            "voter": NodeCapacity(0, 1),
        }
        return refusal(pinned, JobSpec(resources=Resources(workers=4)), rooms)

    needed = (32 * 16 * 3 // 2 + 1) * mib
    said = why(in_bucket, needed - 1)
    assert "node 'a' may compute 2 of the job's 4 logical shards" in said
    assert f"cache of {needed - 1:,} bytes" in said
    assert f"--data-cache-bytes {needed} " in said
    assert why(in_bucket, needed, slots=4)
    assert why(in_bucket, needed) == why(in_bucket, 0) == why(on_disk, 1) == ""
