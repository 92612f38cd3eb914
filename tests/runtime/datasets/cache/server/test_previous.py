"""What a registration gets from its node to tell which files have changed."""

from asyncio import to_thread

import msgspec
import pytest

from distroml.errors import PermissionDenied
from distroml.model.datasets.task import DatasetTask
from distroml.model.datasets.task_jobs import Order
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.stores.bucket import BucketStore
from distroml.runtime.datasets.stores.interface import Listed
from tests.runtime.datasets.cache.server.world import JOB, Data, World, fresh_url


async def test_a_job_gets_stamps_and_only_the_scans_of_its_order(tmp_path, proxy, monkeypatch):
    version = Data(fresh_url(proxy)).version
    monkeypatch.setattr(BucketStore, "list", lambda self: iter([Listed("a", 3, "etag")]))
    order = Order(kind="index", project="default", name="wiki", url=version.url, previous=version)
    async with World(tmp_path) as world:
        world.start()
        world.run("job-2")
        world.change(dataset_tasks={JOB: DatasetTask(job_id=JOB, order=order, created_at=0.0)})
        link = world.link()
        assert await to_thread(link.previous_scans) == b"scans of wiki@1"
        with pytest.raises(PermissionDenied, match="builds on no version"):
            await to_thread(world.link(job_id="job-2").previous_scans)

        assert await to_thread(list, link.store(version.url).list()) == [("a", 3, "etag")]
        (_, page), _ = await to_thread(list, link.replies(wire.List(version.url)))
        assert msgspec.msgpack.decode(page) == [["a", 3]], "as a process of an older version asks"
