"""``CheckpointManager`` with bytes."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml import CheckpointManager
from distroml.errors import CorruptCheckpoint, DistroMLError, NotFound, StoreError
from distroml.runtime.storage.stores.file import FileStore


async def test_the_last_saves_stay_and_a_step_may_be_saved_again(tmp_path: Path) -> None:
    manager = CheckpointManager(tmp_path / "new", keep_last=2)
    assert manager.load() is None
    for step, data in ((1, b"one"), (2, b""), (3, b"three"), (3, b"again"), (3, b"three")):
        saved = await manager.save_async(data, step=step)
        assert (tmp_path / "new" / saved.path).read_bytes() == data
        assert CheckpointManager(tmp_path / "new").load() == (step, data)
    assert (manager.steps(), manager.latest(), manager.load(2)) == ([2, 3], 3, (2, b""))
    assert len(FileStore(tmp_path).list("")) == 2
    with pytest.raises(NotFound, match="there are: 2, 3"):
        manager.load(1)
    with pytest.raises(NotFound, match="read them with load"):
        manager.restore()


async def test_a_buffer_may_change_while_it_is_saved(tmp_path: Path) -> None:
    manager, data = CheckpointManager(tmp_path), bytearray(b"before")
    saving = manager.save_async(data, step=1)
    data[:] = b"after"
    await saving
    assert manager.load() == (1, b"before")


async def test_a_damaged_save_is_passed_over_but_never_taken_for_none(tmp_path: Path) -> None:
    manager = CheckpointManager(tmp_path)
    older, newer = [await manager.save_async(b"good", step=step) for step in (1, 2)]
    (tmp_path / newer.path).write_bytes(b"goo")
    with pytest.warns(RuntimeWarning, match="is damaged"):
        assert manager.load() == (1, b"good")
    (tmp_path / older.path).write_bytes(b"food")
    with pytest.warns(RuntimeWarning), pytest.raises(CorruptCheckpoint):
        manager.load()


async def test_a_failed_save_is_told_once(tmp_path: Path) -> None:
    (tmp_path / "script").write_text("a file is in the way")
    with CheckpointManager(tmp_path) as manager, pytest.raises(StoreError, match="cannot write"):
        await manager.save_async(b"data", step=1)


def test_what_cannot_be_done_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DistroMLError, match="keep_last must be 1 or more"):
        CheckpointManager(tmp_path, keep_last=0)
    with pytest.raises(DistroMLError, match="keep_last is for saves of bytes"):
        CheckpointManager(tmp_path, keep_last=1).save_async({"epoch": 1}, step=1)
    with pytest.raises(DistroMLError, match="step -1"):
        CheckpointManager(tmp_path).save_async(b"", step=-1).close()
