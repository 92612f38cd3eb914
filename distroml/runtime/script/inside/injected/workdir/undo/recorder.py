"""The policy that writes each change of a script's files into the undo log, and then what the change has left."""

from __future__ import annotations

import contextlib
import functools
import os
import time

from ... import callers, line
from ...hooks.table import UNDO
from .. import events, open_files
from ..save_files import SET_ASIDE
from . import versions, watches
from .aside import Aside
from .outputs import Outputs
from .recording import ownership
from .recording.calls import Calls
from .recording.changes import MAKING, Changes
from .recording.hiding import Hiding
from .recording.sparing import Sparing
from .recording.writer import Writer
from .segments import SETUP, TALLIES, TRAINED, Run
from .tallies import Tally

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from ...hooks.imports import Imports
    from ..events import Event
    from .recording.creations import Creations


class Recorder:
    """One process's part in the undo log.

    Args:
        directory: the program directory.
        folder: the working directory as the script sees it.
        creations: the process's list of what it has made, which may have begun long before.
    """

    def __init__(
        self,
        directory: str,
        folder: str,
        generation: int,
        creations: Creations,
        *,
        is_external: bool,
    ) -> None:
        self._directory, self.run = directory, Run(os.path.join(directory, "..", ".."))
        self.folder, self.is_external = os.path.realpath(folder), is_external
        launcher = [os.environ[line.LAUNCHER]] if line.LAUNCHER in os.environ else []
        runs, run = os.path.split(self.run.directory)
        private = [self.run.directory, os.path.join(runs, "..", "workers", run), *launcher]
        self.outputs = Outputs(self.folder, [*map(os.path.realpath, private)])
        self.tally = Tally(self.run.own, run, generation, self.run.node)
        self.unseen, self.hiding = callers.Unseen, Hiding()
        claims = os.path.normpath(os.path.join(directory, line.LOG_CLAIMS))
        self.opened = open_files.current or open_files.OpenFiles(lambda: folder, claims)
        with self.unseen():
            self.aside = Aside(self.run, self.folder, generation, is_external=is_external)
        self.log = Writer(self.run, self.aside, self.opened.is_main_thread)
        self.changes = Changes(self.log, self.outputs, self.opened, self.hiding)
        self.calls = Calls(self.log, self._on_event)
        self.sparing = Sparing(self.aside, self.outputs.includes)
        self.creations = creations
        self.lists = ownership.directories(self.run, self.folder)[: 1 + self._may_be_shared()]
        """The directories in which the processes of this run list what they make."""
        self.began_ns = time.clock_gettime_ns(line.FILE_CLOCK)
        self._is_in_crowd = self.changes.crowds.includes
        self._has_linked = False

    @property
    def generation(self) -> int:
        return self.log.generation

    def install(self, imports: Imports) -> None:
        if open_files.current is None:
            self.opened.install()
            imports.after("gzip", self.opened.watch_gzip)
        self.opened.after_append = self.count_appends
        self.hiding.hide(self.run.name)
        if self.generation > 1:
            self.hiding.hide(SET_ASIDE)
        self.hiding.install()
        self._keep_creations()
        events.subscribe(UNDO, (*events.CHANGES, events.TOUCH), self._on_event, steers=True)
        UNDO.observe(os, "close", before=self.calls.closes)

    def keep_creations_in(self, directory: str) -> None:
        self.creations.keep_in(directory, f"{self.generation}-{self.run.node}-{self.log.pid}")

    def owned(self) -> ownership.Ownership:
        """Return what the earlier starts have made."""
        state = os.environ.get(line.STATE_DIR, "")
        return ownership.of_run(self.run, self.folder, state, self.generation)

    def count_appends(self, file: Any, path: str) -> None:
        """Count what the script appends through a file object, if the file is a log."""
        is_over = self.log.interval in (None, SETUP) and line.is_left_running(self._directory)
        if is_over or not self.outputs.may_be_log(path):
            return
        if self._may_be_shared():
            self._share_tally()
        self.tally.watch(file, path)

    def follow_moved(self) -> None:
        """Let paths in the folders that a rollback has merged lead to the first ones. Some object may have kept one."""
        self.opened.moved.redirect_calls()
        events.subscribe(
            UNDO, set(events.KINDS) - {events.COMMAND}, self._link_moved, steers=True, is_first=True
        )

    def vouch_for(self, descriptors: Mapping[int, str]) -> None:
        """Stamp the files to which this process has last written through these descriptors."""
        for descriptor, path in descriptors.items():
            if (own := self.log.written.get(path)) and (
                stamp := watches.stamp_if_at_end(descriptor)
            ):
                with contextlib.suppress(OSError):
                    own.segment.report(own.at_ns, watches.LEFT, stamp)

    def begin_setup(self) -> None:
        """Record what a restarted script does before it loads its snapshot."""
        self.begin_interval(SETUP)

    def trains_in_setup(self) -> None:
        """Note that the script has made a step before any marked loop. What it writes may then be more than a setup."""
        with self.unseen(), contextlib.suppress(OSError):
            self.run.add(TRAINED, [self.generation])

    def outlive(self, generation: int) -> None:
        """Go on in a later generation, as a restarted process would."""
        self.log.outlive(generation)
        self.changes.appended.clear()
        self.begin_setup()

    def begin_interval(self, interval: int | None) -> None:
        self.log.begin_interval(interval)
        self.changes.crowds.begin_interval()
        events.end_skipping()

    def remove_links(self) -> None:
        if self._has_linked and os.getpid() == self.log.pid:
            with self.unseen():
                self.run.remove_links()

    def _may_be_shared(self) -> bool:
        """Return whether other hosts of the run may see the working directory."""
        return self.is_external and os.environ.get("GROUP_WORLD_SIZE", "1") != "1"

    def _keep_creations(self) -> None:
        own, *others = self.lists
        with self.unseen(), contextlib.suppress(OSError):
            self.creations.select(self.outputs.includes)
            self.keep_creations_in(own)
            for shared in others:
                self.run.add_root(os.path.dirname(shared))
                self.keep_creations_in(shared)

    def _share_tally(self) -> None:
        """Keep the tally in the working directory too, where the other hosts may find it if this one is lost."""
        root = os.path.join(self.folder, self.run.name)
        if os.path.join(root, TALLIES) not in self.tally.directories:
            with self.unseen(), contextlib.suppress(OSError):
                self.run.add_root(root)
                self.tally.copy_to(os.path.join(root, TALLIES))

    def _link_moved(self, event: Event) -> None:
        if event.mode or os.getpid() != self.log.pid:
            return
        moved = self.opened.moved
        for path in map(moved.real_path_in, filter(None, (event.path, event.source))):
            for new, old in moved.around(path):
                if os.path.isdir(old) and not os.path.lexists(new):
                    self._has_linked = True
                    with self.unseen(), contextlib.suppress(OSError):
                        self.run.link(new, old)

    def _on_event(self, event: Event) -> str | None:
        log, operation = self.log, None
        if (
            event.flags & MAKING
            and log.interval
            and not event.is_save
            and self._is_in_crowd(event.path)
        ):
            return events.SKIP_ALIKE
        if (log.interval is None and not self.calls.repeats) or os.getpid() != log.pid:
            return events.SKIP_ALIKE
        if not event.path:
            return None
        if log.interval == SETUP and line.is_left_running(self._directory):
            self.begin_interval(None)  # a helper process has outlived the run
        if event.kind == events.COMMAND:
            self.calls.repeats.prepare_command(event)
        with log.lock, self.unseen():
            try:
                if log.interval is not None and type(event.instead) is not int:
                    operation = self.changes.record(event)
            except (FileNotFoundError, NotADirectoryError, PermissionError):
                pass  # the call is about to fail too, or another rank has made it
            except OSError as error:
                if error.errno in versions.NO_ROOM:
                    log.holding.make_room(self.run.roots())
                log.mark_incomplete()
        if operation is not None or self.calls.repeats:
            event.function = functools.partial(self.calls.make, event, operation, event.function)
        return None
