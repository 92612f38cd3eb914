"""A worker's handle on a working directory that is owned by the user."""

from __future__ import annotations

import contextlib
import json
import os
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path

from distroml.common.files import replacing
from distroml.errors import InvalidSpec
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.workspace.external import between_saves, journals
from distroml.runtime.workspace.external.history import History
from distroml.runtime.workspace.external.open_files import open_for_writing
from distroml.runtime.workspace.external.unfinished import unfinished_saves
from distroml.runtime.workspace.workdir.backup.stored import StoredFile
from distroml.runtime.workspace.workdir.detection import names
from distroml.runtime.workspace.workdir.interface import WorkingDirectory
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory
from distroml.runtime.workspace.workdir.restoring import Restart
from distroml.spec import JobSpec


class ExternalFolder(WorkingDirectory):
    """A ``WorkingDirectory`` in the node's ``script_dir``.

    The user's files are left untouched, except that unfinished saves are moved to ``.set-aside`` if the node is
    configured to do so.
    """

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self._plan, self._run = plan, RunDirectory(Path(plan.run_dir))
        path, originals = Path(plan.script_dir), self._run.originals
        if os.access(path, os.W_OK):  # hard links cannot leave the folder's mount
            originals = path / f".distroml-{plan.run_id}-{zlib.crc32(plan.node.encode()):08x}"
        super().__init__(link, path, originals)
        self._stored: list[StoredFile] = []
        self.history = History()
        self._hosts: tuple[int, frozenset[str]] = 0, frozenset()
        """The last generation that this worker took part in, and its nodes."""
        self._presumes_save = False
        self.repair: Callable[[Restart, set[str]], None] = lambda *_: None
        """A callback for the undo log while no script runs. It gets the real paths of the unfinished saves."""
        self.show: Callable[[str], None] = lambda text: None
        """A callback that puts a sentence on the user's terminal, if there is one."""
        for directory in (self._run.files, self._run.journals, self._run.reads):
            directory.mkdir(parents=True, exist_ok=True)
        settings = {"folder": os.path.realpath(path), "originals": os.path.realpath(originals)}
        following = self._run.external.with_suffix(f".{plan.worker}")
        with replacing(self._run.external, following):
            following.write_text(json.dumps(settings))

    def prepare(self, join: Join, check: Check, restart: Restart) -> None:
        """Wait until earlier generations' scripts have stopped on all nodes, then handle unfinished saves.

        Raises:
            InvalidSpec: the job brings files of its own, or the folder is gone.
            NotMet: the generation is over.
        """
        self._check_job()
        (before, nodes), self._hosts = self._hosts, (join.generation, frozenset(join.nodes))
        if join.generation == 1:
            self.history.begin_run()
            return
        # The folder may be shared. All nodes must stop writing before any inspects it, and all inspections must finish
        # before any script starts.
        is_witness = before == join.generation - 1
        saved, witnessed, lost, *agreed = self._meet(
            check,
            quiet=int(self.saved or bool(self.stored_files())),
            witnessed=int(is_witness),
            lost=int(self._presumes_save or (is_witness and not nodes <= set(join.nodes))),
            **self.history.offer(join.generation),
        )
        self.saved, self._presumes_save = bool(saved), bool(lost or not witnessed)
        self.history.adopt(join.generation, *agreed)
        if join.local_rank == 0:
            if not restart.survivors:  # survivors finish the save when they repeat its step
                written = journals.read(self._run.journals)
                found = unfinished_saves(self.path, written)
                self.repair(restart, {os.path.realpath(self.path / path) for path in found})
                for path, why in unfinished_saves(self.path, written).items():
                    outcome = self._set_aside(path, join.generation)
                    say(f"distroml: {path} may be half written: {why}. {outcome}")
                for reads in self._run.reads.glob("*"):
                    reads.unlink(missing_ok=True)
            for journal in self._run.journals.iterdir():
                journal.unlink(missing_ok=True)
        self._meet(check, ready=0)

    def stored_files(self) -> list[StoredFile]:
        """Return this node's recently finished files that may be saves, newest first.

        They survive the loss of the node only if the user's directory does.
        """
        written = journals.read(self._run.journals)
        files = [
            StoredFile(modified_ns, names.suggests_state(path))
            for path, modified_ns in written.files.items()
            if modified_ns and names.may_be_save(path)
        ]
        # Journals hold only recent writes and are reset on restart, so remember the last save here.
        last_save = [file for file in self._stored if file.is_named_like_a_save][:1]
        self._stored = sorted({*files, *last_save}, reverse=True)
        if self._stored or self.history.trained_ns:
            return self._stored
        return [StoredFile(at_ns, True) for at_ns in _modified_ns(written.early)[:1]]

    def may_have_saved(self, *, lacked_save: bool) -> bool:
        """Return whether there is a save, or may be one that only a lost host knew of."""
        if lacked_save:
            self.saved = self._presumes_save = False
        return self.saved or self._presumes_save

    def is_saving(self, pids: Sequence[int], is_strict: bool) -> bool:
        """Return whether this node's scripts are in the middle of a save. ``pids`` are this worker's processes."""
        written = journals.read(self._run.journals)
        open_paths = {path for pid in pids for path in open_for_writing(pid)}
        paths = (*written.files, *written.early)
        open_files = {path for path in paths if os.path.realpath(self.path / path) in open_paths}
        quiet_ns = abs(time.time_ns() - max(_modified_ns(written.early), default=0))
        return between_saves.is_saving(written, open_files, quiet_ns, is_strict=is_strict)

    def event_files(self) -> list[str]:
        return journals.read(self._run.journals).event_files

    def _check_job(self) -> None:
        where = f"node '{self._plan.node}' runs scripts in {self.path}"
        for field in ("code", "keep"):
            if getattr(self._plan.spec, field) != getattr(JobSpec(), field):
                raise InvalidSpec(
                    f"{field}: {where}, and neither unpacks nor keeps files there. Submit the job without {field}.",
                    field=field,
                )
        if not os.path.isdir(self.path):
            raise InvalidSpec(f"script: {where}, which no longer exists.", field="script")

    def _set_aside(self, path: str, generation: int) -> str:
        """Move an unfinished save to ``.set-aside`` if configured; return a log sentence with the outcome."""
        if not self._plan.script_dir_set_aside:
            return "It is left as it is; distroml-run --set-aside would move it away."
        target = Path(names.SET_ASIDE, self._plan.run_id, str(generation - 1), path)
        try:
            (self.path / target).parent.mkdir(parents=True, exist_ok=True)
            (self.path / path).rename(self.path / target)
        except OSError as error:
            if not os.path.lexists(self.path / target):  # otherwise another node has moved it
                return f"It cannot be moved to {target}: {error.strerror}."
        self.show(f"the unfinished save {path} was moved to {target}")
        return f"It was moved to {target}."


def _modified_ns(paths: Sequence[str]) -> list[int]:
    """Return the modification times of the files that exist and are not empty, the newest first."""
    times_ns = []
    for path in paths:
        with contextlib.suppress(OSError):
            if (status := os.stat(path)).st_size:
                times_ns.append(status.st_mtime_ns)
    return sorted(times_ns, reverse=True)
