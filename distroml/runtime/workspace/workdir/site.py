"""The components with which one worker backs up and restores a working directory."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path

from distroml.model.trees import is_within
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.workspace.workdir.aside import DisplacedFiles
from distroml.runtime.workspace.workdir.backup.copier import Snapshotter
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.backup.notices import Notices
from distroml.runtime.workspace.workdir.backup.publishing import Offer, Publisher
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection.boundaries import Boundaries
from distroml.runtime.workspace.workdir.detection.names import is_program
from distroml.runtime.workspace.workdir.detection.scanning import Scanner
from distroml.runtime.workspace.workdir.detection.writers import Writers
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.runtime.workspace.workdir.merge import Entries


class WorkdirContext:
    """One worker's scanner, file copies, publisher and paths for a working directory, shared across generations."""

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self.plan, self.link = plan, link
        self.run = run = RunDirectory(Path(plan.run_dir))
        for directory in (run.files, run.versions, run.writers, run.boundaries):
            directory.mkdir(parents=True, exist_ok=True)
        self.scanner = Scanner(run.files, plan.spec.keep)
        self.versions = Versions(run.versions, BlobDirectory(plan.blob_dir))
        self.publisher = Publisher(plan, link, self.versions)
        self.boundaries = Boundaries(run.boundaries)
        self.aside = DisplacedFiles(run, self.versions, plan.node)
        self.notices = Notices()
        self.code: Entries = {}

    def writers(self, ledger: Ledger) -> Writers:
        return Writers(self.run.writers, ledger.generation, ledger.scripts)

    def copier(self, ledger: Ledger) -> Snapshotter:
        pinned = set(filter(is_program, self.code))
        self._leave_out(ledger.left_out)
        return Snapshotter(
            ledger,
            self.scanner,
            self.versions,
            self.writers(ledger),
            self.boundaries,
            pinned,
            self.notices,
        )

    def _leave_out(self, directories: Collection[str]) -> None:
        """Exclude ``directories`` from scans, plus a submitted ``.git``, whose index any Git command may rewrite."""
        is_shipped = any(is_within(path, ".git") for path in self.code)
        self.scanner.left_out = {*directories, *([".git"] if is_shipped else [])}

    def mark_only_copy(self, until: Offer | None = None) -> None:
        """Mark the directory as the only copy of some files, so that it is preserved after the job finishes.

        With ``until``, the directory is preserved only until those snapshots are committed.
        """
        with contextlib.suppress(OSError):
            self.run.only_copy.write_text(f"{until.ledger.since} {until.sequence}" if until else "")

    def log_uncommitted(self, error: Exception) -> None:
        with contextlib.suppress(OSError):
            self.run.only_copy.touch()
        self.notices.say(
            "commit",
            f"the newest files are on node '{self.plan.node}' only, and would be lost with it: {error}",
        )
