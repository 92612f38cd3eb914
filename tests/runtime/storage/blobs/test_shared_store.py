"""Folders in a store that all nodes share."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import fsspec
import pytest
from msgspec.structs import replace

from distroml.errors import FilesAway, FilesLost, StoreError
from distroml.model import JobStatus, trees
from distroml.model.backups import UnconfirmedRestore
from distroml.runtime.storage.blobs.local.garbage import SUPERSEDED_GRACE_S
from distroml.runtime.storage.stores import opening
from distroml.runtime.storage.stores.fsspec_store import FsspecStore
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec.store_urls import StoreUrl
from tests.runtime.checkpoint.replicas.world import flip
from tests.runtime.storage.blobs.world import FILES, LARGE, BlobWorld
from tests.runtime.storage.stores.object_server import BUCKET, CREDENTIALS, object_server


@pytest.fixture
def url(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    kind, directory = getattr(request, "param", "file"), tmp_path / "shared"
    directory.mkdir()
    if kind == "s3":
        for name, value in CREDENTIALS.items():
            monkeypatch.setenv(name, value)
        with object_server() as endpoint:
            yield f"s3://{BUCKET}/runs?endpoint={endpoint}"
        return
    if kind == "fsspec":  # as gs:// and az://, which take a file in one piece
        files = fsspec.filesystem("file", auto_mkdir=True)
        store = FsspecStore(StoreUrl("gs", str(directory), "runs"), lambda: files)
        monkeypatch.setitem(opening._KINDS, "file", lambda url, settings: store)
    yield f"file://{directory}"


@pytest.fixture
async def world(tmp_path: Path, url: str) -> AsyncIterator[BlobWorld]:
    async with BlobWorld(tmp_path, store=url) as world:
        yield world


def writers(world: BlobWorld, data: bytes) -> str:
    """The nodes in whose directories the store has these contents."""
    paths = Stores(world.root).of(world.job.spec.checkpointing.store).list(world.job.job_id)
    return "".join(path.split("/")[-2] for path in paths if path.endswith(trees.name_of(data)))


@pytest.mark.integration
@pytest.mark.parametrize("url", ["file", "s3", "fsspec"], indirect=True)
async def test_a_folder_outlives_the_only_node_that_had_it(world: BlobWorld) -> None:
    files = FILES | {"in-parts.pt": 3 * LARGE}
    await world.save("b", {"log": b"old"})
    name = await world.save("b", files)
    assert world.having(LARGE) == "b"
    await world.collect(SUPERSEDED_GRACE_S)
    assert writers(world, b"old") == ""
    job = world.job
    store = Stores(world.root).of(job.spec.checkpointing.store)
    assert store.read(f"{job.job_id}/{job.run_id}/PROJECT") == b"default\n"
    await world.lose("b")
    await world.blobs["c"].bring(name, world.job)
    assert world.having(*files.values()) == "c"


async def test_what_is_committed_is_not_written_again_by_the_next_node(world: BlobWorld) -> None:
    await world.blobs["c"].bring(await world.save("b", FILES), world.job)
    await world.save("c", FILES | {"log": b"new"})
    await world.collect(SUPERSEDED_GRACE_S)
    assert (writers(world, LARGE), writers(world, b"new")) == ("b", "c")


async def test_blob_that_another_node_is_about_to_delete_is_written_again(world: BlobWorld) -> None:
    for version in (b"1", b"2"):
        await world.save("b", {"model.pt": version})
    await world.blobs["c"].spread(world.write("c", {"best.pt": b"1"}), world.job)
    await world.collect(SUPERSEDED_GRACE_S)
    assert writers(world, b"1") == "c"


async def test_at_the_end_the_leader_cleans_up_and_disks_are_freed(world: BlobWorld) -> None:
    await world.save("b", {"model.pt": b"1"})
    await world.lose("b")
    await world.save("c", {"model.pt": b"2"})
    world.change(status=JobStatus.COMPLETED)
    await world.collect(SUPERSEDED_GRACE_S)
    assert (writers(world, b"1"), writers(world, b"2"), world.having(b"2")) == ("", "c", "")


async def test_a_damaged_blob_neither_enters_the_store_nor_leaves_it(world: BlobWorld) -> None:
    name = world.write("bc", FILES)
    world.damage("b", LARGE)
    await world.blobs["b"].spread(name, world.job)
    (stored,) = (world.root / "shared").rglob(trees.name_of(LARGE))
    assert stored.read_bytes() == LARGE
    flip(stored, 7)
    for node in "bc":
        await world.lose(node)
    with pytest.raises(FilesLost, match=r"'out/model\.pt' is left on any node or in the store"):
        await world.blobs["a"].bring(name, world.job)


async def test_a_store_that_is_not_mounted_has_lost_nothing(world: BlobWorld) -> None:
    name = await world.save("b", FILES)
    await world.lose("b")
    (world.root / "shared").rename(world.root / "unmounted")
    with pytest.raises(FilesAway, match="mount or create it"):
        await world.blobs["a"].bring(name, world.job)
    with pytest.raises(StoreError, match="mount or create it"):
        await world.save("a", {"log": b"new"})


async def test_of_a_restored_job_only_what_it_has_written_since_is_deleted(
    world: BlobWorld,
) -> None:
    await world.save("a", {"ckpt": b"of the lost cluster"})
    await world.stop("a")
    world.change(restored=True, folder=None)
    world.start("a")
    for data in (b"superseded", b"newest"):
        await world.save("a", {"ckpt": data})
    await world.collect(SUPERSEDED_GRACE_S)
    kept = [writers(world, data) for data in (b"of the lost cluster", b"superseded", b"newest")]
    assert kept == ["a", "", "a"]


async def test_an_unconfirmed_cluster_deletes_not_even_a_damaged_file(world: BlobWorld) -> None:
    name = await world.save("b", {"model.pt": b"weights"})
    (stored,) = (world.root / "shared").rglob(trees.name_of(b"weights"))
    stored.write_bytes(b"torn")
    world.state = replace(
        world.state, unconfirmed_restore=UnconfirmedRestore(at=9.0, backup_at=5.0)
    )
    world.change(restored=True)
    with pytest.raises(StoreError, match="restore confirm"):
        await world.blobs["b"].spread(name, world.job)
    await world.stop("b")
    with pytest.raises(FilesLost):
        await world.blobs["a"].bring(name, world.job)
    assert stored.read_bytes() == b"torn"
