"""Picks the lines that explain an end from a script's output and from the dumps of ``faulthandler``."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Final

from distroml.common.text.printable import SEQUENCE
from distroml.runtime.control.worker_side.error_text import clip
from distroml.runtime.control.worker_side.libraries import is_in_environment
from distroml.runtime.script.inside.injected import line as injected
from distroml.runtime.script.inside.injected.evidence.exceptions import MAX_OWN_FRAMES
from distroml.runtime.script.worker.progress.failure import NativeText, fatal_message, message_lines

MAX_LAST_WORDS, MAX_WORDS_BYTES = 3, 240
MAX_SOURCE_CHARACTERS: Final = 100
MAX_SOURCE_BYTES: Final = 4 * 2**20
_FRAME: Final = re.compile(r'  File "(.*)", line (\d+)')
_HOOKS: Final = str(Path(injected.__file__).parents[1])
_DUMP: Final = "Fatal Python error: "
_THREAD: Final = re.compile(r"^(?:Stack|Current thread) .*\n((?:  .*\n)*)", re.MULTILINE)
_BROKEN_HEAP: Final = re.compile(
    r"^(?:(?:free|malloc|realloc|munmap_chunk)\(\): |double free |corrupted |\*\*\* stack smashing).*",
    re.MULTILINE,
)
"""The messages with which the C library aborts. It writes them past its own buffer for stderr."""
_NAMES: Final = {signal.SIGFPE: "Floating"}
"""The beginnings of the names that ``faulthandler`` has for signals, where they differ from the C library's."""


def crashed_thread(dumps: str, number: signal.Signals) -> str:
    """Return the innermost frame and the user's innermost ones in the last dump, if it is of this signal."""
    last = dumps.rpartition(_DUMP)[2] if _DUMP in dumps else ""
    thread = _THREAD.search(last)
    if thread is None or not last.startswith(_NAMES.get(number) or signal.strsignal(number) or ""):
        return ""
    frames = [found for found in map(_FRAME.match, thread[1].splitlines()) if found]
    frames = [frame for frame in frames if not frame[1].startswith(_HOOKS)]
    own = [frame for frame in frames if not is_in_environment(frame[1])][:MAX_OWN_FRAMES]
    return "".join(f"{frame.string}\n" for frame in dict.fromkeys(frames[:1] + own))


def with_sources(traceback: str, real_path: Callable[[str], Path], folder: str) -> str:
    """Add its line of source to each of the user's frames that lacks it, and name files relative to ``folder``."""
    lines, result = traceback.splitlines(), []
    for text, following in zip(lines, [*lines[1:], ""], strict=False):
        frame = _FRAME.match(text)
        result.append(text.replace(folder, "", 1) if frame else text)
        lacks_source = frame and not (following.startswith("    ") or is_in_environment(frame[1]))
        if frame and lacks_source and (source := _source(real_path(frame[1]), int(frame[2]))):
            result.append(f"    {source}")
    return "\n".join(result)


def _source(path: Path, number: int) -> str:
    with contextlib.suppress(OSError, ValueError):
        if path.is_file() and path.stat().st_size <= MAX_SOURCE_BYTES:
            with path.open(errors="replace") as file:
                return next(islice(file, number - 1, None), "").strip()[:MAX_SOURCE_CHARACTERS]
    return ""


def last_words(
    number: signal.Signals | None, output: str, native: NativeText | None
) -> tuple[str, ...]:
    """Return the last lines of output before an exit, or the last message of native code before a signal."""
    before_dump = output.partition(_DUMP)[0].replace("\r", "\n")
    printed = [line for line in message_lines(before_dump) if not line.startswith("distroml: ")]
    if number is None:
        lines = printed[-MAX_LAST_WORDS:]
    elif native is None:  # the log has all output, and only an abort usually comes with a message
        lines = fatal_message(output) or (printed[-1:] if number is signal.SIGABRT else [])
    else:
        own = native.last_message
        lines = fatal_message(own) or fatal_message(output) or message_lines(own)[:1]
        if number is signal.SIGABRT and not fatal_message(own):
            lines = _BROKEN_HEAP.findall(native.of_all_ranks)[-1:] or lines
    return tuple(
        clip(SEQUENCE.sub("", line).strip(), MAX_WORDS_BYTES) for line in lines[:MAX_LAST_WORDS]
    )
