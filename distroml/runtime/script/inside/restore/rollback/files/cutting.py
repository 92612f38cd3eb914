"""Cuts logs back to a snapshot, where the lines beyond it are provably the run's own. What is cut off is set aside."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from distroml.runtime.script.inside.injected.workdir.undo import tallies
from distroml.runtime.script.inside.restore.rollback.files import logs
from distroml.runtime.script.inside.state.logs import keeper

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder
    from distroml.runtime.script.inside.state.logs.buffers import Handle
    from distroml.runtime.script.inside.state.logs.ends import End

_BLOCK_BYTES = 2**20
_TWICE = "may get the lines of the repeated steps twice"


class Cutter:
    """One rank's rewinding of logs, given all ranks' tallies at the snapshot and now.

    Args:
        before_cut: gets a log whose end is about to go, and the names of the tallies that have counted that.
    """

    def __init__(
        self,
        recorder: Recorder,
        before: tallies.Tallies,
        now: tallies.Tallies,
        before_cut: Callable[[str, Collection[str]], None] = lambda path, names: None,
    ) -> None:
        self._recorder, self._before, self._now = recorder, before, now
        self._before_cut = before_cut
        self.taken_back: set[str] = set()
        """The logs for which some rank has called ``before_cut``."""

    def rewind(
        self,
        saved: list[logs.Log],
        handles: Mapping[str, Handle],
        ends: Collection[tuple[str, int, bytes]],
        made: Collection[str],
        is_alone: Callable[[str], bool],
    ) -> Iterator[str]:
        """Bring this rank's logs back to the snapshot, and yield a warning for each that stays as it is.

        Args:
            ends: the path, the size and the last bytes of each log on each rank.
            made: the files that the present setup has made. Only those may be replaced with what the snapshot has.
            is_alone: returns whether a log that is open without ``O_APPEND`` needs no proof that its end is the run's own.
        """
        for end, *_ in saved:
            path = end.path
            if not end.is_open:
                self._recorder.opened.appended.setdefault(path, True)
            try:
                others = [(size, last) for other, size, last in ends if other == path]
                size = max(end.size, logs.common_size(path, others))
                is_made, handle = path in made, handles.get(path)
                if is_made or is_alone(path) or not self._has_lines_of_others(end, size):
                    warning = self._rewind(end, size, handle, is_made=is_made)
                else:
                    warning = _TWICE
                    if handle is not None:
                        handle.resume_at(None, None)
            except Exception as error:  # no log is worth a restart
                warning = f"could not be continued ({error})"
            if warning:
                yield f"{path} {warning}"

    def take_back_appends(self, path: str, size: int) -> list[str]:
        """Cut a log that the snapshot does not know to ``size``, or remove it for -1. Return any warning."""
        try:
            if not os.path.isfile(path) or os.path.getsize(path) <= size:
                return []
            if not self._cut(path, max(size, 0)):
                return [f"{path} {_TWICE}"] * bool(tallies.since(self._now, self._before, path))
            if size < 0 and not os.path.getsize(path):
                os.unlink(path)  # scripts write a header if there is no file yet
        except OSError as error:
            return [f"{path} could not be put back ({error.strerror})"]
        return []

    def _has_lines_of_others(self, end: End, size: int) -> bool:
        """Return whether the script's next lines would overwrite some that are not provably its own."""
        if end.offset != end.size or end.encoder or not os.path.isfile(end.path):
            return False
        return not self._is_own(end.path, size, os.path.getsize(end.path))

    def _rewind(self, end: End, size: int, handle: Handle | None, *, is_made: bool) -> str:
        path, stays = end.path, []
        # Without O_APPEND, the script's next lines overwrite whatever follows, as they would in an undisturbed run.
        is_overwritten = end.is_open and end.offset is not None
        is_there = os.path.isfile(path)
        if is_there and not end.tail.startswith(keeper.read(path, end.tail_start, end.size)):
            is_own = is_made or self._is_private(path)
            if is_own and not end.tail_start:
                self._recorder.aside.keep_end(path, 0, os.path.getsize(path))
        else:
            is_own = (
                is_overwritten or not is_there or self._is_own(path, size, os.path.getsize(path))
            )

        def cut(path: str, size: int) -> None:
            if not self._cut(path, size, is_proven=is_overwritten or is_made):
                stays.append(_TWICE)

        return keeper.rewind(
            path, end, handle, is_own, least_size=size, cut=cut
        ).warning or "".join(stays)

    def _cut(self, path: str, size: int, *, is_proven: bool = False) -> bool:
        """Set the end of a log aside and cut it off, unless another program has a part in it. Return whether it is gone."""
        end = os.path.getsize(path)
        if is_proven or self._is_own(path, size, end):
            self._recorder.aside.keep_end(path, size, end)
            if os.path.getsize(path) == end > size:
                if path not in self.taken_back:
                    self._before_cut(path, tallies.since(self._now, self._before, path))
                    self.taken_back.add(path)
                os.truncate(path, size)
        return os.path.getsize(path) <= size

    def _is_own(self, path: str, start: int, end: int) -> bool:
        if end <= start or self._is_private(path):
            return True
        appended = tallies.since(self._now, self._before, path)
        if end - start > sum(size for size, _ in appended.values()):
            return False
        blocks = (
            keeper.read(path, at, min(end, at + _BLOCK_BYTES))
            for at in range(start, end, _BLOCK_BYTES)
        )
        is_explained = tallies.explain(tallies.amount_of(blocks), appended, self._recorder.run.node)
        return is_explained or os.path.getsize(path) <= start  # another rank was first

    def _is_private(self, path: str) -> bool:
        """Return whether a file is in a job's own directory, where only the job writes."""
        return self._recorder.outputs.is_inside(path) and not self._recorder.is_external
