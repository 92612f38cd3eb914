"""Verdicts on full file systems and failed allocations."""

import pytest

from distroml.model.jobs.evidence.ends import Disk
from tests.runtime.inspection.verdicts.ends.incidents import TORCH, raised, verdict

GIB = 2**30
NO_SPACE = "OSError: [Errno 28] No space left on device"
TORCH_SAVE = "RuntimeError: [enforce fail at inline_container.cc:664] . unexpected pos 704 vs 598"
BUS_ERROR = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Bus error. It is possible"


def disk(free_bytes=0, mount="/data", size_bytes=100 * GIB, **more):
    return Disk(mount=mount, size_bytes=size_bytes, free_bytes=free_bytes, **more)


@pytest.mark.parametrize(
    ("error", "found", "ending"),
    [
        (TORCH_SAVE, disk(), "because /data (100.0 GiB) is full"),
        (NO_SPACE, disk(GIB, inodes=500), "because /data has no free inodes (of 500)"),
        (NO_SPACE, disk(GIB), "because /data (100.0 GiB) had no space left"),
        (NO_SPACE, None, "because a file system had no space left"),
        ("OSError: [Errno 122] Disk quota exceeded", disk(GIB), "quota is used up on /data"),
        (TORCH_SAVE, disk(GIB, path="a.pt"), "write a.pt; no full file system was found"),
    ],
)
def test_a_disk_is_called_full_only_if_it_was_seen_to_be(error, found, ending):
    assert verdict(1, raised(error), disk=found).summary.endswith(ending)


def test_a_bus_error_is_blamed_on_shared_memory_only_with_evidence():
    small = disk(60 * 2**20, "/dev/shm", 64 * 2**20)
    sharing = f'  File "{TORCH}/utils/data/_utils/collate.py", line 272 in collate_tensor_fn\n'
    found = verdict(1, raised(BUS_ERROR), disk=small, crash=sharing)
    assert found.summary.endswith("because /dev/shm (64.0 MiB) ran full")
    assert "--shm-size" in found.advice
    reading = '  File "data.py", line 9 in read\n'
    assert verdict(1, raised(BUS_ERROR), disk=small, crash=reading).kind == "crash"
    assert verdict(-7, disk=disk(0, "/dev/shm")).kind == "disk_full"
    assert "shm" not in verdict(-7, disk=disk(90 * GIB, "/dev/shm")).advice


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (
            "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB. GPU 3 has a total",
            "ran out of memory on GPU 3 when it asked for 2.00 GiB at /home/me/train.py:41",
        ),
        (
            "RuntimeError: DefaultCPUAllocator: can't allocate memory: you tried to allocate 4096 bytes.",
            "refused host memory (RAM) when it asked for 4.0 KiB",
        ),
        ("MemoryError", "refused host memory (RAM) at"),
    ],
)
def test_a_failed_allocation_names_the_memory_and_the_size(error, words):
    assert words in verdict(1, raised(error)).summary


def test_nccls_lack_of_shared_memory_is_not_taken_for_a_link():
    error = (
        "DistBackendError: NCCL error: Error while creating shared memory segment /dev/shm/nccl-a"
    )
    small = disk(2**22, "/dev/shm", 64 * 2**20)
    found = verdict(1, raised(error), clues={"is_echo": True}, disk=small)
    assert found.summary.endswith("/dev/shm (64.0 MiB) had no space left")
