"""Which ways of restoring a raft directory are noticed, on a real file system."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from distroml.consensus.raft.log import AppendRecords, ProvenRecord, TermRecord
from distroml.consensus.raft.storage import directory as storage_module
from distroml.consensus.raft.storage import disk
from distroml.consensus.raft.storage.directory import STAMP, open_storage
from distroml.consensus.raft.storage.wal import Identity

IDENTITY = Identity("cluster", "a")


def counts(directory: Path) -> bool:
    """Whether a voter that starts there counts at once. It is proven afterwards."""
    storage, recovered = open_storage(directory, IDENTITY, disk.RealDisk())
    storage.perform(AppendRecords([ProvenRecord()]))
    storage.close()
    return recovered.image.proven


@pytest.mark.parametrize("in_place", [False, True])
def test_a_copy_of_a_running_node_is_noticed_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_place: bool
) -> None:
    """``cp -a copy/. original`` and ``rsync --inplace`` write into the files that are there."""
    monkeypatch.setattr(disk, "STAMP_PAUSE_S", 0.0)
    original, copy = tmp_path / "original", tmp_path / "copy"
    storage, _ = open_storage(original, IDENTITY, disk.RealDisk())
    storage.perform(AppendRecords([ProvenRecord()]))
    shutil.copytree(original, copy)
    storage.perform(AppendRecords([TermRecord(2, "b")]))
    storage.close()
    if not in_place:
        shutil.rmtree(original)
    shutil.copytree(copy, original, dirs_exist_ok=True)
    assert [counts(original), counts(original)] == [False, True]


@pytest.mark.parametrize("left", [b"", b"1234-", bytes(40), b"\0\0\0004-0\n"])
def test_what_a_loss_of_power_leaves_of_the_stamp_is_no_sign_of_a_copy(
    tmp_path: Path, left: bytes
) -> None:
    counts(tmp_path)
    (tmp_path / STAMP).write_bytes(left)
    assert counts(tmp_path)


def test_the_log_is_written_although_the_stamp_cannot_be(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage_module, "STAMP", "missing/stamp")
    counts(tmp_path)
    assert counts(tmp_path)
