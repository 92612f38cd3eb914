"""One node's blobs: whole or absent, verified when read, and not removed from under who claims them."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.errors import InvalidTree
from distroml.model import trees
from distroml.runtime.storage.blobs.local.directory import BlobDirectory, MissingBlob
from tests.runtime.checkpoint.replicas.world import flip
from tests.runtime.storage.blobs.world import LARGE


@pytest.fixture
def blobs(tmp_path: Path) -> BlobDirectory:
    return BlobDirectory(tmp_path / "blobs")


@pytest.mark.parametrize("data", [b"", b"x", LARGE], ids=len)
def test_a_file_comes_back_as_it_was_put(blobs: BlobDirectory, tmp_path: Path, data: bytes) -> None:
    file = tmp_path / "file"
    file.write_bytes(data)
    assert blobs.put_file(file) == (trees.name_of(data), len(data))
    file.write_bytes(b"overwritten")
    blobs.copy_to(trees.name_of(data), file)
    assert file.read_bytes() == data
    assert list(blobs.listing()) == [trees.name_of(data)]


def test_a_damaged_blob_is_dropped_and_overwrites_nothing(
    blobs: BlobDirectory, tmp_path: Path
) -> None:
    name, file = blobs.put_bytes(LARGE), tmp_path / "file"
    flip(blobs.path(name), 5)
    file.write_bytes(b"before")
    with pytest.raises(MissingBlob, match="damaged"):
        blobs.copy_to(name, file)
    assert file.read_bytes() == b"before"
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["blobs", "file"]


def test_a_blob_of_another_size_counts_as_missing(blobs: BlobDirectory) -> None:
    name = blobs.put_bytes(b"whole")
    blobs.path(name).write_bytes(b"who")
    assert blobs.claim({name: 5}) == {name: 5}


def test_what_was_claimed_since_the_listing_is_not_removed(blobs: BlobDirectory) -> None:
    claimed, _ = blobs.put_many([b"one", b"two"])
    listing = blobs.listing()
    assert BlobDirectory(blobs.root).claim({claimed: 3}) == {}
    assert blobs.remove_unclaimed(listing.items()) == 1
    assert list(blobs.listing()) == [claimed]


def test_a_path_is_not_a_name(blobs: BlobDirectory) -> None:
    with pytest.raises(InvalidTree, match="not the name of a blob"):
        blobs.read_part("../other", 0, 1)
