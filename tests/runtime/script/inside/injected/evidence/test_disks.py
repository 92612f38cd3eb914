"""Which file an error of a full disk is about."""

import errno

import pytest

from distroml.runtime.script.inside.injected.evidence import disks


def test_a_failed_write_is_traced_to_the_file_that_its_frame_has_open():
    with pytest.raises(OSError, match="No space") as caught, open("/dev/full", "wb", 0) as file:
        file.write(b"x")
    assert disks.written_by([caught.value]) == "/dev/full"


def test_a_semaphore_that_cannot_be_made_is_about_shared_memory():
    names = {"__name__": "multiprocessing.synchronize", "error": OSError(errno.ENOSPC, "full")}
    with pytest.raises(OSError, match="full") as caught:
        exec("raise error", names)
    assert disks.written_by([caught.value]) == "/dev/shm"


def test_a_file_that_is_gone_still_has_a_file_system():
    assert disks.facts_of("/proc/gone/a.pt")["mount"] == "/proc"
