"""The log on a file system whose every free byte or inode is taken, again and again."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distroml.common.host.disk.reserve import BASE_BYTES
from distroml.consensus.proposer import Proposer
from distroml.consensus.raft.storage.disk import ReservingDisk, write_atomically
from distroml.errors import Unavailable
from distroml.model.commands import CancelJob
from distroml.runtime.agent.identity import DataDirectory
from tests.builders import submit
from tests.common.host.small_disk import give_back, mounted, take_bytes, take_inodes
from tests.consensus.raft.test_snapshot import filled, flush, reopen
from tests.consensus.test_proposer import FakeLinks, FakeRaft


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "data") as place:
        yield place


@pytest.mark.namespaces
@pytest.mark.parametrize("take", [take_bytes, take_inodes])
def test_entries_snapshots_and_restarts_find_room(data: Path, take: Callable[[Path], None]) -> None:
    DataDirectory(data, name="a", cluster_id="c").close()
    disk = ReservingDisk(data)
    storage, log = filled(data / "raft", 2, disk)
    for index in range(3, 203):
        take(data)
        log.append(bytes(2000), index, 2)
        flush(storage, log)
    take(data)
    write_atomically(disk, data / "raft/as-large-as-a-snapshot", bytes(2**20))
    storage.close()
    for incarnation in (1, 2, 3):
        take(data)
        directory = DataDirectory(data, name="a", cluster_id="c")
        assert directory.next_incarnation() == incarnation
        directory.close()
        take(data)
        assert reopen(data / "raft", ReservingDisk(data)).image.last_index == 202


def test_the_reserve_grows_with_the_log_and_shrinks_again(tmp_path: Path) -> None:
    disk, log = ReservingDisk(tmp_path), tmp_path / "raft/log"
    log.parent.mkdir()
    with log.open("wb") as file:
        file.truncate(BASE_BYTES)
    disk.reserve.refill()
    held = tmp_path / "raft/reserve/bytes"
    assert held.stat().st_blocks * 512 >= 3 * BASE_BYTES
    disk.remove(log)
    assert held.stat().st_size == BASE_BYTES


@pytest.mark.namespaces
async def test_the_last_room_is_kept_for_making_room(data: Path) -> None:
    disk, raft = ReservingDisk(data), FakeRaft()
    filled(data / "raft", 2, disk)[0].close()
    proposer = Proposer(
        name="a", incarnation=1, raft=raft, links=FakeLinks(), refusal=(), reserve=disk.reserve
    )
    proposer.registered = True

    async def reaches_the_log(command: object) -> bool:
        raft.taken.clear()
        with pytest.raises(Unavailable, match=r"not confirmed|disk of node 'a' is full"):
            await proposer.propose(command, 0.01)
        return bool(raft.taken)

    take_bytes(data)
    disk.reserve.refill()
    assert await reaches_the_log(submit("job-1"))
    with pytest.raises(OSError) as beyond:
        write_atomically(disk, data / "raft/large", bytes(2 * BASE_BYTES))
    assert beyond.value.errno == errno.ENOSPC
    disk.reserve.refill()
    assert not await reaches_the_log(submit("job-1"))
    assert await reaches_the_log(CancelJob(job_id="job-1", reason="it fills the disk"))
    give_back(data)
    disk.reserve.refill()
    assert await reaches_the_log(submit("job-1"))
