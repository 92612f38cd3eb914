"""A cluster is founded anew from its own state."""

from __future__ import annotations

import errno
import itertools
from pathlib import Path

import msgspec
import pytest

from distroml.consensus.disaster_recovery.refounding import read_log, refound
from distroml.consensus.raft.storage.directory import open_storage
from distroml.consensus.raft.storage.disk import RealDisk
from distroml.consensus.raft.storage.wal import Identity
from distroml.consensus.raft.types import StorageCorrupt
from tests.consensus.live import LiveCluster, until

STATE = msgspec.msgpack.encode([b"kept"])


def revive(directory: Path) -> None:
    refound(
        directory / "raft",
        cluster_id="test",
        name="a",
        index=100,
        term=9,
        state=STATE,
        after_timeline=0,
        revived=True,
    )


def test_wherever_it_dies_the_directory_has_the_old_log_or_the_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace, found = RealDisk.replace, []
    for fatal in itertools.count():
        directory, calls = tmp_path / str(fatal), itertools.count()
        open_storage(directory / "raft", Identity("test", "a", tuple("abc")), RealDisk())[0].close()

        def dying(disk: RealDisk, source: Path, target: Path, left=calls, at=fatal) -> None:
            if next(left) == at:
                raise OSError(errno.EIO, "died")
            replace(disk, source, target)

        with monkeypatch.context() as patched:
            patched.setattr(RealDisk, "replace", dying)
            try:
                revive(directory)
                break
            except OSError:
                pass
        found.append(read_log(directory / "raft", cluster_id="test", name="a").voters)
    assert set(found) == {tuple("abc"), ("a",)}
    assert len(list(directory.glob("raft/before-*/log-*"))) == 1


async def test_former_voters_stop_when_they_meet_it_and_come_back_empty(tmp_path: Path) -> None:
    cluster = LiveCluster(tmp_path, "a", "b", "c")
    await cluster.start_all()
    await cluster.commit(b"forgotten")
    await cluster.close()
    revive(tmp_path / "a")
    await cluster.start("a")
    await cluster.commit(b"new")
    former = await cluster.start("b")
    await until(lambda: (tmp_path / "b/raft/quarantined").exists(), "b stops")
    assert "revived or restored" in former.node.failure
    await cluster.kill("b")
    with pytest.raises(StorageCorrupt, match=r"revived or restored.* move .*raft away"):
        await cluster.start("b")
    (tmp_path / "b/raft").rename(tmp_path / "b/old")
    again = await cluster.start("b")
    await until(lambda: again.entries == [b"kept", b"new"], "b has the new log")
    await again.node.change_voters("b", votes=True, timeout_s=10)
    await cluster.close()
