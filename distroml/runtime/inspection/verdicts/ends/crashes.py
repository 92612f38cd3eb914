"""Verdicts on ranks and loader workers that crashed in native code."""

from __future__ import annotations

from signal import Signals
from typing import Final

from distroml.common.text.sizes import size
from distroml.model.reports import CRASHES
from distroml.runtime.inspection.verdicts.ends.end import MAX_QUOTED_CHARACTERS, End
from distroml.runtime.inspection.verdicts.ends.tracebacks import (
    Frame,
    brief,
    errors_in,
    own_place,
    quoted,
)
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind

SMALL_SHARED_BYTES: Final = 2**30
"""The space in ``/dev/shm`` below which a few batches or NCCL's buffers can fill it."""
_USUAL_ADVICE: Final = (
    "Check the arguments of the native call, and that compiled packages match the installed torch. "
    "A core dump (ulimit -c unlimited) shows the native frames."
)
_MEANINGS: Final = {
    Signals.SIGSEGV: ("segmentation fault", _USUAL_ADVICE),
    Signals.SIGABRT: ("abort", _USUAL_ADVICE),
    Signals.SIGFPE: ("arithmetic error", "Look for an integer division by zero, as by an empty size."),
    Signals.SIGILL: (
        "illegal instruction",
        "A package may be built for a newer CPU than this host's. Install a build that suits it.",
    ),
    Signals.SIGBUS: (
        "bus error",
        "Look for a memory-mapped file that was shortened or replaced, or whose file system is full or away.",
    ),
}  # fmt: skip


def crash_frames(end: End) -> list[Frame]:
    """Return the Python frames of the thread that crashed, outermost first."""
    dump = end.ending.crash
    if end.clues.ending is None:  # an adapter's worker dumps its threads into its log
        threads = "\n".join(end.cause.last_lines).partition("Current thread")[2]
        dump = threads.partition("\nThread ")[0]
    return [frame for error in errors_in(dump) for frame in error.frames][::-1]


def _follows_exception(end: End) -> bool:
    """Return whether a rank crashed while it exited with an exception. A printed one may have been handled."""
    if not any(error.frames for error in end.errors):
        return False
    words = " ".join(end.ending.last_words)
    is_of_exit = not crash_frames(end) and (not words or "without an active exception" in words)
    return end.ending.raised is not None or is_of_exit


def crash(end: End) -> Verdict | None:
    """Return the verdict on a crash, or None if there was none, or it only followed an exception."""
    number = end.fatal_signal
    if number is None or number not in CRASHES:
        return None
    if end.victim == end.who and _follows_exception(end):
        return None
    meaning, advice = _MEANINGS[number]
    frames, evidence = crash_frames(end), []
    if end.ending.last_words:
        message = brief(" ".join(end.ending.last_words), MAX_QUOTED_CHARACTERS)
        may_be_older = "" if number is Signals.SIGABRT else ", which may be unrelated"
        evidence.append(f"The last message of native code{may_be_older}: {message}")
    if frames:
        evidence[:0] = quoted(frames)
    elif end.clues.ending is not None and not end.ending.is_at_exit:
        evidence.append(
            "No Python line is known: the thread ran no Python, or the script handles this signal itself."
        )
    if (disk := end.ending.disk) and disk.size_bytes <= SMALL_SHARED_BYTES:
        free = f"{size(disk.free_bytes)} of {size(disk.size_bytes)}"
        evidence.append(f"After the crash, {disk.mount} had {free} free.")
        advice = f"{disk.mount} is small, and may have run full: enlarge it (docker run --shm-size). {advice}"
    summary = (
        f"{end.victim} crashed in native code with {number.name} ({meaning}){own_place(frames)}"
    )
    return end.verdict(VerdictKind.CRASH, summary, evidence, advice)
