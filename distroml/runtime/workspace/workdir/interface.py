"""The interface between a worker and its script's working directory, whether managed or external."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from pathlib import Path

from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.barriers import BarrierTimeout
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.workspace.workdir.backup.stored import StoredFile
from distroml.runtime.workspace.workdir.layout import Check
from distroml.runtime.workspace.workdir.restoring import Restart

CHECK_S = 0.1


class WorkingDirectory(ABC):
    """A directory in which scripts run. The start and exit hooks matter only if its files are backed up."""

    def __init__(self, link: ControlLink, path: Path, originals: Path) -> None:
        self._link, self.path = link, path
        self.originals = originals
        """The directory where a new process that joins survivors backs up the files that it is about to change."""
        self.code: frozenset[str] = frozenset()
        """The paths of the submitted files."""
        self.saved = False
        """Whether earlier scripts have left something to resume from; the same for all ranks."""

    @abstractmethod
    def prepare(self, join: Join, check: Check, restart: Restart) -> None:
        """Block until the directories of all ranks are ready for the generation's scripts."""

    def prepare_spare(self, check: Check) -> None:  # noqa: B027
        """Make the job's code available to a spare's standby processes. Does nothing by default."""

    @abstractmethod
    def stored_files(self) -> list[StoredFile]:
        """Return the files that a restart would find and that may be saves, the newest first."""

    def may_have_saved(self, *, lacked_save: bool) -> bool:
        """Return whether a restarted script should be told to resume, given whether the last one found no save."""
        return self.saved

    def event_files(self) -> list[str] | None:
        """Return the paths of the job's TensorBoard files, or None if all in the directory are the job's."""
        return None

    def is_foreign(self, path: str) -> bool:
        """Return whether a path is known not to be a save of this job."""
        return False

    def watch(self, join: Join, pid: int) -> None:  # noqa: B027
        """Handle the start of this worker's script. Does nothing by default."""

    def pause(self) -> None:  # noqa: B027
        """Handle a script that has died or is about to be killed. Does nothing by default."""

    def finish(  # noqa: B027
        self, check: Check, *, whole: bool = True, stopped: bool = False, asked_ns: int = 0
    ) -> None:
        """Handle the script's final exit. Does nothing by default; see ``Folder.finish`` for the arguments."""

    def leave_failed(  # noqa: B027
        self, *, by_itself: bool, was_killed: bool = False, waiting: Check | None = None
    ) -> None:
        """Handle a script failure that may end the job. Does nothing by default; see ``Folder.leave_failed``."""

    def _meet(self, check: Check, **values: int) -> list[int]:
        """Wait for all ranks at one barrier per keyword, and return the largest value passed to each.

        There is no timeout; the coordinator decides how long is too long.
        """
        meetings = self._link.meetings
        for name, value in values.items():
            meetings.arrive(f"folder-{name}", value)
        largest: list[int] = []
        while left := list(values)[len(largest) :]:
            check()
            with contextlib.suppress(BarrierTimeout):
                largest.append(meetings.wait(f"folder-{left[0]}", CHECK_S))
        return largest
