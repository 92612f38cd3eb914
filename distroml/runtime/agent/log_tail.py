"""Incremental reading and cleanup of the files that receive workers' stdout and stderr.

A progress bar that overwrites its line is reduced to its newest state, and very long lines are truncated.

Workers write to a file instead of a pipe, so they never block on the agent and their last output survives a crash of
both. The files only buffer lines until they are stored in history, so their size and number are limited here.
"""

from __future__ import annotations

import codecs
import contextlib
import os
import re
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from distroml.runtime.control.masking import Mask

MAX_READ_BYTES = 512 * 1024
"""The most that one poll reads, so that a verbose worker cannot block the event loop."""
MAX_BEHIND_BYTES = 8 * 1024 * 1024
"""The backlog at which the reader skips ahead, so that a fast writer cannot fill the disk."""
FINAL_READ_BYTES = 1024 * 1024
"""Limit for the final poll, which reads the end of the file because the error is there."""
MAX_LINE_CHARS = 4096
"""The length at which lines are truncated, with a note. No later stage truncates again."""
BAR_S = 10.0
"""How often the state of a moving progress bar is emitted."""
MAX_FILE_BYTES = 64 * 1024 * 1024
"""The size at which a log file is emptied, once it has been read completely."""
LAST_LINES = 20
LAST_LINE_CHARS = 300
_NATIVE_FRAME = re.compile(r"(\[rank\d+\]: ?)?frame #\d+: ")
"""A line of torch's C++ stack traces, which would push the error above them out of the last lines."""
_DUMP_BEGINS = "Fatal Python error: "
_DUMP = re.compile(
    r'(Current t|T)hread 0x|  (File "|<no Python|\.\.\.|Garbage-coll)|Extension modules: |$'
)
"""A line of the stacks that Python prints when it aborts, which come after the error that has caused the abort."""
KEPT_FILES = 16
"""The number of exited workers' log files retained per run."""
KEPT_RUNS = 64
"""The number of inactive runs whose logs are retained, most recently written first."""


class _Line:
    """The line that is being written, in bounded memory."""

    def __init__(self) -> None:
        self._text = ""
        self._cut = 0
        self._returned = False
        self.begun = False
        self.is_bar = False
        """Whether the line was overwritten after a carriage return, like a progress bar."""

    def add(self, more: str) -> None:
        """Append text to the line; text after a carriage return replaces the line."""
        self.begun = self.begun or bool(more)
        for number, part in enumerate(more.split("\r")):
            self._returned = self._returned or number > 0
            if part and self._returned:
                self._text, self._cut = "", 0
                self._returned, self.is_bar = False, True
            capacity = MAX_LINE_CHARS - len(self._text)
            self._text += part[:capacity]
            self._cut += max(0, len(part) - capacity)

    def __str__(self) -> str:
        return f"{self._text}… [{self._cut} characters cut]" if self._cut else self._text


class LogTail:
    """Incremental reader of one log file, which need not exist yet.

    Args:
        from_end: skip the file's current contents.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(
        self,
        path: Path,
        *,
        from_end: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.path = path
        self.mask = Mask()
        """The secrets to redact from every line."""
        self._held = ""
        """Trailing text that is withheld because it may be the start of a secret."""
        self._offset = 0
        if from_end:
            with contextlib.suppress(OSError):
                self._offset = path.stat().st_size
        self._monotonic = monotonic
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._line = _Line()
        self._bar_told = ""
        self._bar_due_s: float | None = None
        self._last: deque[str] = deque(maxlen=LAST_LINES)
        self._abort_error: list[str] = []
        """The line that names an uncaught C++ exception, as long as only Python's stacks have followed it."""

    @property
    def last_lines(self) -> tuple[str, ...]:
        """The most recent lines, truncated to ``LAST_LINE_CHARS``, for use in failure reports."""
        limit = LAST_LINE_CHARS
        hidden = [line for line in self._abort_error if line not in self._last]
        lines = [*hidden, *list(self._last)[len(hidden) :]]
        return tuple(line if len(line) <= limit else f"{line[: limit - 1]}…" for line in lines)

    def poll(self, *, final: bool = False) -> list[str]:
        """Return the complete lines written since the last call; with ``final``, an unfinished one too.

        Raises:
            OSError: the file exists but cannot be read.
        """
        limit = FINAL_READ_BYTES if final else MAX_READ_BYTES
        skipped, read = self._read(limit, limit if final else MAX_BEHIND_BYTES)
        texts = []
        if skipped:
            texts += self._end_line() if self._line.begun else []
            texts.append(f"[{skipped} bytes of output skipped: more was written than is kept]")
            self._decoder.reset()
            if self.mask:  # the gap may have cut a secret in two
                self._held, read = "", read.partition(b"\n")[2]
        if read or skipped or final:
            first, *others = self._masked(read, final).split("\n")
            self._line.add(first)
            for other in others:
                texts += self._end_line()
                self._line.add(other)
        texts += self._end_line() if final and self._line.begun else self._moving_bar()
        for text in texts:
            self._remember(text)
        return texts

    def _remember(self, line: str) -> None:
        if line.startswith(_DUMP_BEGINS):
            self._abort_error = [earlier for earlier in self._last if "what():" in earlier][-1:]
        elif self._abort_error and not _DUMP.match(line):
            self._abort_error = []
        if not _NATIVE_FRAME.match(line):
            self._last.append(line)

    def _masked(self, read: bytes, final: bool) -> str:
        text = self._held + self._decoder.decode(read, final)
        shown, self._held = (self.mask.text(text), "") if final else self.mask.split(text)
        return shown

    def _end_line(self) -> list[str]:
        """Finish and return the current line, unless it repeats the last emitted progress bar state."""
        text, last_emitted = str(self._line), self._bar_told
        self._line, self._bar_told, self._bar_due_s = _Line(), "", None
        return [] if last_emitted and text == last_emitted else [text]

    def _moving_bar(self) -> list[str]:
        """Return a progress bar's state at most every ``BAR_S``, since its line may stay open for hours."""
        if not self._line.is_bar:
            return []
        now_s, text = self._monotonic(), str(self._line)
        if self._bar_due_s is None:
            self._bar_due_s = now_s + BAR_S
        if now_s < self._bar_due_s or text == self._bar_told:
            return []
        self._bar_told, self._bar_due_s = text, now_s + BAR_S
        return [text]

    def _read(self, limit: int, behind: int) -> tuple[int, bytes]:
        """Return the number of bytes skipped, and up to ``limit`` new bytes.

        If more than ``behind`` bytes are unread, all but the last ``limit`` are skipped.
        """
        try:
            if self.path.stat().st_size == self._offset:
                return 0, b""  # the common case: one system call instead of six
            with self.path.open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                if size < self._offset:
                    self._offset = 0  # truncated by another process
                skipped = 0
                if size - self._offset > behind:
                    skipped = size - limit - self._offset
                    self._offset += skipped
                file.seek(self._offset)
                data = file.read(limit)
        except FileNotFoundError:
            return 0, b""
        self._offset += len(data)
        if self._offset >= MAX_FILE_BYTES and self._offset >= size:
            self._cut()
        return skipped, data

    def _cut(self) -> None:
        # The worker appends (O_APPEND), so it continues at the new end. What it wrote since the read is lost.
        with contextlib.suppress(OSError):
            os.truncate(self.path, 0)
            self._offset = 0
            self._last.append(f"[log over {MAX_FILE_BYTES} bytes: file was truncated]")


def log_path(root: Path, run_id: str, worker: int) -> Path:
    """Return the path of a worker process's log file."""
    return root / run_id / f"worker-{worker}.log"


def stale_logs(root: Path, runs: Collection[str], busy: Collection[tuple[str, int]]) -> list[Path]:
    """Return the log files to delete: those of deleted runs, and those beyond the retention limits.

    Args:
        runs: the ids of existing runs.
        busy: (run id, worker) of each live process; their files are retained.
    """
    stale: list[Path] = []
    quiet: list[tuple[float, list[Path]]] = []
    for run in _directories(root):
        used = {worker for run_id, worker in busy if run_id == run.name}
        idle = {worker: path for path in _files(run) if 0 < (worker := _number(path)) not in used}
        retained = sorted(idle)[-KEPT_FILES:] if run.name in runs else []
        stale += [path for worker, path in sorted(idle.items()) if worker not in retained]
        if not used:
            quiet.append((_written_at(run), [idle[worker] for worker in retained]))
    quiet.sort(key=lambda entry: entry[0], reverse=True)
    return stale + [path for _, paths in quiet[KEPT_RUNS:] for path in paths]


def remove_logs(files: Iterable[Path]) -> None:
    """Delete log files, and any run directories that become empty. Blocks on disk I/O."""
    for file in files:
        with contextlib.suppress(OSError):
            file.unlink()
        with contextlib.suppress(OSError):  # the directory is not empty
            file.parent.rmdir()


def _number(file: Path) -> int:
    """Return the worker number in a log file's name, or 0 for any other file."""
    number = file.name.removeprefix("worker-").removesuffix(".log")
    return int(number) if number.isdecimal() and number.isascii() else 0


def _files(path: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        return [entry for entry in path.iterdir() if entry.is_file() and not entry.is_symlink()]
    return []


def _directories(path: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        return [entry for entry in path.iterdir() if entry.is_dir() and not entry.is_symlink()]
    return []


def _written_at(path: Path) -> float:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime
    return 0.0
