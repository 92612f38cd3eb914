"""Verdicts on ranks that were refused space on a file system, or memory on a GPU or their host."""

from __future__ import annotations

import re
from signal import Signals
from typing import Final

from distroml.common.text.sizes import size
from distroml.model.jobs.evidence.ends import NO_SPACE, Disk
from distroml.runtime.inspection.verdicts.ends.crashes import SMALL_SHARED_BYTES, crash_frames
from distroml.runtime.inspection.verdicts.ends.end import MAX_QUOTED_CHARACTERS, End
from distroml.runtime.inspection.verdicts.ends.tracebacks import brief, own_place, quoted
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind

_SHARED_MEMORY: Final = "/dev/shm"
_SHARING: Final = re.compile(
    r"torch/(storage|multiprocessing/reductions|utils/data/_utils/collate)"
)
"""The files in which torch fills shared memory."""
_SHARED_ADVICE: Final = (
    "Enlarge /dev/shm (docker run --shm-size; in Kubernetes, an emptyDir with medium Memory), "
    "or use fewer loader workers."
)
_NOT_FULL_NOW: Final = (
    "The write needed more than that, or its files had been removed again by then."
)
_NO_GPU_MEMORY: Final = re.compile(
    r"\b(CUDA|HIP|XPU|MPS)\b[^\n]{0,30}out of memory|CU(BLAS|DNN)_STATUS_ALLOC_FAILED",
    re.IGNORECASE,
)
_NO_HOST_MEMORY: Final = re.compile(
    r"^(?:[\w.]*_Array)?MemoryError\b|DefaultCPUAllocator|std::bad_alloc|Cannot allocate memory",
    re.MULTILINE,
)
_ASKED: Final = re.compile(r"to allocate (?:(\d+) bytes|([\d.]+ [KMGTPE]iB))")


def full_disk(end: End) -> Verdict | None:
    """Return the verdict on a write that failed for lack of space, or None."""
    disk, sign = end.ending.disk, NO_SPACE.search(end.text)
    if end.fatal_signal is Signals.SIGBUS:
        return _bus_error(end, disk) if disk else None
    if sign is None:
        return None
    evidence = end.quotation()
    if disk is not None:
        evidence.insert(0, _state_of(disk))
    where = f"{disk.mount} ({size(disk.size_bytes)})" if disk else ""
    advice = "Free space there, keep fewer checkpoints, or save to another file system."
    if re.search("[Qq]uota exceeded", end.text):
        what = "its disk quota is used up" + (f" on {disk.mount}" if disk else "")
        advice = "Remove files, save to another file system, or ask for a higher quota."
    elif disk is not None and disk.lacks_inodes:
        what = f"{disk.mount} has no free inodes (of {disk.inodes:,})"
        advice = "Remove files there: their number is the limit, not their size."
    elif disk is not None and disk.is_full:
        what = f"{where} is full"
    elif "No space left" in end.text or (disk is not None and _is_small_shared_memory(disk)):
        what = f"{where or 'a file system'} had no space left"
        remark = _NOT_FULL_NOW if disk else "The error does not say which one; 'df' may."
        evidence.insert(1 if disk else 0, remark)
    else:
        return _failed_write(end, disk, evidence)
    if disk is not None and disk.mount == _SHARED_MEMORY:
        advice = _SHARED_ADVICE
    summary = f"{end.all_who} could not write, because {what}"
    return end.verdict(VerdictKind.DISK_FULL, summary, evidence, advice, is_shared=True)


def _failed_write(end: End, disk: Disk | None, evidence: list[str]) -> Verdict:
    """Return the verdict on an error that does not give its reason, if no full file system was found."""
    return end.verdict(
        VerdictKind.EXCEPTION,
        f"{end.who} could not write {disk.path if disk and disk.path else 'a file'}; no full file system was found",
        evidence,
        "Check your quota, the limit on file sizes (ulimit -f), and whether the file system was briefly full or away.",
    )


def _bus_error(end: End, disk: Disk) -> Verdict | None:
    """Return the verdict on a bus error that ``/dev/shm`` explains. The dead process's share is free again."""
    frames = crash_frames(end)
    was_sharing = bool(frames) and _SHARING.search(frames[-1].file) is not None
    if not (disk.is_full or (was_sharing and _is_small_shared_memory(disk))):
        return None
    evidence = [_state_of(disk), *quoted(frames)]
    if not disk.is_full:
        evidence.insert(
            1, "The process died while it filled shared memory, and its share was then freed."
        )
    return end.verdict(
        VerdictKind.DISK_FULL,
        f"{end.victim} died of a bus error (SIGBUS), because {disk.mount} ({size(disk.size_bytes)}) ran full",
        evidence,
        _SHARED_ADVICE,
    )  # fmt: skip


def _is_small_shared_memory(disk: Disk) -> bool:
    return disk.mount == _SHARED_MEMORY and disk.free_bytes < SMALL_SHARED_BYTES


def _state_of(disk: Disk) -> str:
    free = f"{size(disk.free_bytes)} of {size(disk.size_bytes)} free"
    if disk.lacks_inodes:
        free += ", but no inodes"
    when = f"When writing {disk.path} failed" if disk.path else "Just after the failure"
    return f"{when}, {disk.mount} had {free}."


def refused_memory(end: End) -> Verdict | None:
    """Return the verdict on an allocation that failed, or None."""
    first = end.errors[0] if end.errors else None
    text = first.text if first else "\n".join(end.ending.last_words[-1:])
    if _NO_GPU_MEMORY.search(text):
        gpu = re.search(r"\bGPU \d+", text)
        what = f"ran out of memory on {gpu[0] if gpu else 'its GPU'}"
        advice = "Use a smaller batch, gradient accumulation or activation checkpointing, and see whether another process uses that GPU."
    elif _NO_HOST_MEMORY.search(text):
        what = "was refused host memory (RAM)"
        advice = "Check the size of what that line allocates, and the limit on address space (ulimit -v)."
    else:
        return None
    if asked := _ASKED.search(text):
        what += f" when it asked for {asked[2] or size(int(asked[1]))}"
    frames = end.frames or crash_frames(end)
    evidence = [*quoted(frames), f"The error: {brief(text, MAX_QUOTED_CHARACTERS)}"]
    summary = f"{end.all_who} {what}{own_place(frames)}"
    return end.verdict(VerdictKind.OUT_OF_MEMORY, summary, evidence, advice, is_shared=True)
