"""The parts with which one worker keeps a working directory."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from distroml.runtime.blobs.directory import BlobDirectory
from distroml.runtime.control.link import ControlLink
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.folder.keeper import Keeper
from distroml.runtime.folder.layout import RunDirectory
from distroml.runtime.folder.ledger import Ledger, store
from distroml.runtime.folder.names import is_program
from distroml.runtime.folder.notices import Notices
from distroml.runtime.folder.publishing import Publisher
from distroml.runtime.folder.scanning import Scanner
from distroml.runtime.folder.union import Entries
from distroml.runtime.folder.versions import Versions
from distroml.runtime.folder.writers import Writers


class Site:
    """Lives as long as the worker."""

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self.plan, self.link = plan, link
        self.run = run = RunDirectory(Path(plan.run_dir))
        for directory in (run.files, run.versions, run.writers):
            directory.mkdir(parents=True, exist_ok=True)
        self.scanner = Scanner(run.files, plan.spec.keep)
        self.versions = Versions(run.versions, BlobDirectory(plan.blob_dir))
        self.publisher = Publisher(plan, link, self.versions)
        self.notices = Notices()
        self.code: Entries = {}

    def writers(self, ledger: Ledger) -> Writers:
        return Writers(self.run.writers, ledger.generation, ledger.scripts)

    def keeper(self, ledger: Ledger) -> Keeper:
        pinned = set(filter(is_program, self.code))
        return Keeper(
            ledger, self.scanner, self.versions, self.writers(ledger), pinned, self.notices
        )

    def store(self, ledger: Ledger) -> None:
        store(self.run, msgspec.msgpack.encode(ledger))

    def mark_only_copy(self, is_so: bool) -> None:
        with contextlib.suppress(OSError):
            if is_so:
                self.run.only_copy.touch()
            else:
                self.run.only_copy.unlink()

    def say_uncommitted(self, error: Exception) -> None:
        self.mark_only_copy(True)
        self.notices.say(
            "commit",
            f"the newest files are on node '{self.plan.node}' only, and would be lost with it: {error}",
        )
