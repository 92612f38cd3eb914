"""Which starts of a script a new generation waits for."""

import shutil

import pytest

from distroml.runtime.script.worker.processes.generation_lock import (
    GenerationLock,
    await_earlier_processes,
)


def give_up():
    raise TimeoutError


def test_a_start_whose_directory_was_restored_is_neither_dead_nor_still_at_work(tmp_path):
    root, kept = tmp_path / "programs", tmp_path / "kept"
    lock = GenerationLock(root)
    lock.begin(1)
    shutil.copytree(lock.directory, kept, copy_function=shutil.move)
    lock.directory.rmdir()
    shutil.copytree(kept, lock.directory, copy_function=shutil.move)
    with pytest.raises(TimeoutError):
        await_earlier_processes(root, 2, give_up)
    lock.mark_idle()
    (lock.directory / "generation-1").touch()  # it was deleted already, and comes back now
    await_earlier_processes(root, 2, give_up)
    assert lock.directory.exists()
    lock.end()
