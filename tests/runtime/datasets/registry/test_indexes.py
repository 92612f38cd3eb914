"""Indexes on the disks of several nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.errors import FilesAway, FilesLost, Unavailable
from distroml.model.datasets.dataset import Catalog, DatasetVersion, Parsing, PinnedDataset
from distroml.model.datasets.task import DatasetTask
from distroml.model.datasets.task_jobs import Order
from distroml.runtime.datasets.index import Index, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.registry.indexes import Indexes
from distroml.runtime.datasets.stores.opening import open_store
from distroml.runtime.storage.blobs.local.garbage import GRACE_S
from distroml.runtime.storage.blobs.roots import LEASE_S
from tests.consensus.dataset_commands import LANES
from tests.runtime.datasets.samples import write_dataset
from tests.runtime.storage.blobs.world import BlobWorld


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[BlobWorld]:
    async with BlobWorld(tmp_path, voters="abcd") as world:
        yield world


@pytest.fixture
def index(tmp_path: Path) -> Index:
    return index_of(tmp_path / "wiki", samples=8)


def index_of(directory: Path, samples: int) -> Index:
    return build_index(open_store(str(write_dataset("jsonl", directory, samples))), Parsing())


async def registered(world: BlobWorld, index: Index, scans: bytes = b"") -> DatasetVersion:
    version = DatasetVersion(
        project="default",
        name="wiki",
        version=1,
        url="file:///wiki",
        format="jsonl",
        digest=index.digest,
        index=await Indexes(world.blobs["a"]).store(index, scans),
        extent=index.extent,
    )
    world.state = replace(world.state, datasets={"default": Catalog(versions={"wiki": (version,)})})
    return version


def without_copy(world: BlobWorld, index: Index) -> str:
    [name] = set("abcd") - set(world.having(encode(index)))
    return name


async def test_any_node_gets_it_when_the_first_is_gone(world: BlobWorld, index: Index) -> None:
    version = await registered(world, index)
    other = without_copy(world, index)
    await world.stop("a")
    assert (await Indexes(world.blobs[other]).index(version)).digest == index.digest


@pytest.mark.integration
async def test_index_is_not_stored_on_one_voter_alone(world: BlobWorld, index: Index) -> None:
    for name in "bcd":
        await world.stop(name)
    with pytest.raises(Unavailable, match="No other node takes a copy"):
        await registered(world, index)


async def test_damage_is_mended_while_a_copy_is_left(world: BlobWorld, index: Index) -> None:
    version, indexes = await registered(world, index), Indexes(world.blobs["a"])
    world.damage("a", encode(index))
    assert await indexes.encoded(version) == encode(index)
    for name in world.having(encode(index)):
        world.damage(name, encode(index))
    with pytest.raises(FilesLost, match=r"index of wiki@1 .* 'distroml dataset add'"):
        await indexes.encoded(version)
    await world.stop("b")
    with pytest.raises(FilesAway, match="index of wiki@1"):
        await indexes.encoded(version)


async def test_the_leader_makes_lost_copies_again(world: BlobWorld, index: Index) -> None:
    version = await registered(world, index)
    for name in world.having(encode(index))[1:]:
        world.disk(name).path(version.index).unlink()
    await world.blobs["a"].upkeep.round()
    assert sum(world.disk(name).has(version.index) for name in "abcd") == 3


async def test_index_is_kept_while_registered_or_pinned(world: BlobWorld, index: Index) -> None:
    version = await registered(world, index)
    world.now_s += LEASE_S
    await world.collect(GRACE_S)
    world.state = replace(world.state, datasets={})
    world.change(datasets=(PinnedDataset(dataset=version, lanes=LANES),))
    await world.collect(GRACE_S)
    assert len(world.having(encode(index))) == 3
    world.change(datasets=())
    await world.collect(GRACE_S)
    assert world.having(encode(index)) == ""


async def test_scans_are_fetched_only_when_asked_for_and_their_loss_harms_no_index(
    world: BlobWorld, index: Index
) -> None:
    version = await registered(world, index, b"scans")
    other = without_copy(world, index)
    indexes = Indexes(world.blobs[other])
    assert await indexes.encoded(version) == encode(index)
    assert other not in world.having(b"scans")
    assert await indexes.scans(version) == b"scans"
    for name in "abcd":
        world.damage(name, b"scans")
    assert await indexes.scans(version) == b""
    assert await indexes.encoded(version) == encode(index)
    assert await indexes.scans(await registered(world, index)) == b""


async def test_scans_stay_while_a_registration_builds_on_their_removed_version(
    world: BlobWorld, index: Index
) -> None:
    version = await registered(world, index, b"scans")
    order = Order(kind="index", project="default", name="wiki", url=version.url, previous=version)
    tasks = {"job-9": DatasetTask(job_id="job-9", order=order, created_at=0.0)}
    world.now_s += LEASE_S
    for running, copies in ((tasks, 3), ({}, 0)):
        world.state = replace(world.state, datasets={}, dataset_tasks=running)
        await world.collect(GRACE_S)
        assert len(world.having(b"scans")) == copies


async def test_memory_is_bounded(world: BlobWorld, index: Index, tmp_path: Path) -> None:
    one = await registered(world, index)
    other = await registered(world, index_of(tmp_path / "other", samples=12))
    indexes = Indexes(world.blobs["a"], limit_bytes=1)
    first = await indexes.index(one)
    assert await indexes.index(one) is first
    await indexes.index(other)
    assert await indexes.index(one) is not first
