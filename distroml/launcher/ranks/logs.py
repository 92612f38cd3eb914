"""Lays out the ranks' log files as torchrun does: ``LOG_DIR/RUN_ID_*/attempt_N/LOCAL_RANK/stdout.log``."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from pathlib import Path
from string import Template
from typing import Final

from distroml.errors import InvalidSpec
from distroml.launcher.cluster import Host
from distroml.launcher.console import say
from distroml.launcher.ranks.tee import Tee
from distroml.runtime.script.worker.processes.launcher_link import LogFiles, Starting
from distroml.spec.frameworks.torchrun import STDERR, STDOUT, Line

DEFAULT_PREFIX: Final = "[${role_name}${local_rank}]:"
_TEMPORARY: Final = "logs"
"""The folder in the launcher's private directory for logs that do not outlive it."""
_NAMES: Final = {STDOUT: "stdout.log", STDERR: "stderr.log"}
"""The log file name of each stream, keyed by its selection bit, which is also its file descriptor."""


class Logs:
    """The log files of this host's ranks.

    Raises:
        InvalidSpec: ``--log-dir`` cannot be written.
    """

    def __init__(self, line: Line, host: Host, run_id: str) -> None:
        self._line = line
        self._tees: dict[tuple[int, int], Tee] = {}
        self.root = None if line.log_dir == os.devnull else _make_root(line, host, run_id)
        """This launcher's folder of logs, if it has one."""
        self._is_temporary = self.root == host.directory / _TEMPORARY
        self._folders: dict[int, Path] = {}
        """The folder of each local rank's latest start."""

    def open(self, start: Starting) -> LogFiles:
        """Create the files for one start of a rank, and follow those that also go to the console."""
        if self.root is None:
            return LogFiles()
        folder = self.root / f"attempt_{start.attempt}" / str(start.local_rank)
        self._end_earlier_start(start.local_rank)
        self._folders[start.local_rank] = folder
        try:
            folder.mkdir(parents=True, exist_ok=True)
            stdout, stderr = (self._destination(folder, stream, start) for stream in _NAMES)
        except OSError as error:
            say(f"rank {start.rank} prints to the console, since it has no log files: {error}")
            return LogFiles()
        return LogFiles(stdout, stderr, str(folder / "error.json"))

    def close(self) -> None:
        """Print the remaining output of all ``--tee`` files, and stop following them."""
        for tee in list(self._tees.values()):
            tee.finish()

    def _end_earlier_start(self, local_rank: int) -> None:
        """Print the rest of a rank's last output, and remove its files if they are temporary."""
        for stream in _NAMES:
            if tee := self._tees.get((local_rank, stream)):
                tee.finish()
        if self._is_temporary and (folder := self._folders.get(local_rank)):
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):  # other ranks still have their files there
                folder.parent.rmdir()

    def _destination(self, folder: Path, stream: int, start: Starting) -> str:
        line, rank = self._line, start.local_rank
        if not stream & _stored(line, rank):
            return "" if _is_shown(line, rank) else os.devnull
        path, filtered = folder / _NAMES[stream], folder.with_name(f"filtered_{_NAMES[stream]}")
        path.touch()
        filters = (
            line.duplicate_stdout_filters if stream == STDOUT else line.duplicate_stderr_filters
        )
        if filters:
            filtered.touch()
        if stream & _followed(line, rank):
            prefix = Template(line.log_line_prefix_template or DEFAULT_PREFIX).safe_substitute(
                role_name=line.role, rank=start.rank, local_rank=rank, hostname=socket.gethostname()
            )
            self._tees[rank, stream] = Tee(
                path, stream, prefix, filters, filtered, is_temporary=self._is_temporary
            )
        return str(path)


def _is_shown(line: Line, local_rank: int) -> bool:
    return not line.local_ranks_filter or local_rank in line.local_ranks_filter


def _stored(line: Line, local_rank: int) -> int:
    return line.redirects.of(local_rank) | line.tee.of(local_rank)


def _followed(line: Line, local_rank: int) -> int:
    return line.tee.of(local_rank) if _is_shown(line, local_rank) else 0


def _make_root(line: Line, host: Host, run_id: str) -> Path:
    """Return the run's log folder, creating it if it must outlive the launcher.

    Without ``--log-dir``, the logs are preserved only if they contain something that the console does not show, or if
    filtered copies were requested.
    """
    if line.log_dir:
        try:
            os.makedirs(line.log_dir, exist_ok=True)
            prefix = f"{run_id.replace(os.sep, '_')}_"
            return Path(tempfile.mkdtemp(prefix=prefix, dir=line.log_dir)).absolute()
        except OSError as error:
            raise InvalidSpec(
                f"--log-dir {line.log_dir} cannot be used: {error.strerror}."
            ) from None
    hides = any(_stored(line, rank) != _followed(line, rank) for rank in range(host.ranks))
    if not (hides or line.duplicate_stdout_filters or line.duplicate_stderr_filters):
        return host.directory / _TEMPORARY
    root = Path(tempfile.mkdtemp(prefix="torchelastic_"))
    say(f"the ranks' logs are in {root}")
    return root
