"""Writes the node's log and its ranks' output to files in ``ecs_log_dir``.

Job output is exported as the local agent reads it. Exporting it from history would duplicate lines, because other nodes
have copies.
"""

from __future__ import annotations

import contextlib
import logging
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

from distroml.consensus.state import ClusterState
from distroml.errors import ConfigError
from distroml.model.reports import WorkerFact
from distroml.node.config.checked import NodeConfig
from distroml.node.features.ecs.files import DIRECTORY_MODE, RotatingFiles
from distroml.node.features.ecs.lines import EcsFormatter

MAX_EARLY_LINES: Final = 10_000
"""The most output lines to buffer until a restarted node knows their job.

Beyond this limit, lines are written without the job's name and project.
"""


class EcsExport(logging.Handler):
    """A log handler that writes node logs and job output to rotating ECS files.

    Each has its own series of files, so a verbose job cannot evict the node's lines.

    Raises:
        ConfigError: the directory cannot be written.
    """

    def __init__(self, config: NodeConfig) -> None:
        directory = Path(config.settings.ecs_log_dir).expanduser().absolute()
        _check_writable(directory)
        super().__init__()
        self._lines = EcsFormatter()
        self._lines.node, self._lines.cluster = config.name, config.settings.cluster_id
        name, limit_bytes = quote(config.name, safe=""), config.settings.ecs_log_bytes
        self._of_node = RotatingFiles(directory, f"node-{name}", limit_bytes)
        self._of_jobs = RotatingFiles(directory, f"jobs-{name}", limit_bytes)
        self._early: list[tuple[WorkerFact, float, list[str]]] | None = None
        """The job output buffered while the node catches up, or None once it has."""
        self._early_lines = 0

    def follow(self, state: Callable[[], ClusterState]) -> None:
        """Use a new incarnation's state to look up jobs, buffering their output while it catches up."""
        self.caught_up()
        self._lines.state, self._early = state, []

    def caught_up(self) -> None:
        """Flush buffered job output and stop buffering, since the cluster state is now current."""
        self._write_early()
        self._early = None

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record of the node's log for writing."""
        self._of_node.add([f"{self._lines.format(record)}\n".encode()], 1)

    def take_logs(self, worker: WorkerFact, lines: list[str]) -> None:
        """Queue lines of one rank's output for writing. Secrets must already be masked."""
        if self._early is None:
            self._write(worker, time.time(), lines)
            return
        self._early.append((worker, time.time(), lines))
        self._early_lines += len(lines)
        if self._early_lines > MAX_EARLY_LINES or worker.job_id in self._lines.state().jobs:
            self._write_early()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Attach this handler to the root logger, and export any error that ends the context."""
        logging.getLogger().addHandler(self)
        try:
            yield
        except Exception as error:
            raised = (type(error), error, error.__traceback__)
            why = error.detail if isinstance(error, ConfigError) else str(error)
            self.emit(logging.LogRecord("distroml.node", logging.CRITICAL, "", 0, why, (), raised))
            raise
        finally:
            self.caught_up()
            self._of_jobs.close()
            logging.getLogger().removeHandler(self)
            self._of_node.close()

    def _write_early(self) -> None:
        if self._early:
            for waiting in self._early:
                self._write(*waiting)
            self._early, self._early_lines = [], 0

    def _write(self, worker: WorkerFact, at: float, lines: list[str]) -> None:
        self._of_jobs.add(self._lines.of_rank(worker, at, lines), len(lines))


def _check_writable(directory: Path) -> None:
    try:
        directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"ecs_log_dir {directory} cannot be written: {why}. Name a directory that the node's user may write to.",
            field="ecs_log_dir",
        ) from None
