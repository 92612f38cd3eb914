"""The tallies and journals that runs keep beside their states, with which a later run proves what they have written since."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from distroml.runtime.script.inside.injected.workdir.undo import repeats, tallies
from distroml.runtime.script.inside.injected.workdir.undo.recording import ownership

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder

MAX_KEPT_RUNS = 4
"""How many runs' records stay in a state directory."""
MAX_DONE = 2048
Done = tuple[str, int, Any]
"""A ``repeats.Done`` of plain values."""


class Records:
    """One rank's access to the records. There are none until ``begin``."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._top = recorder, ""
        self.run_id = os.path.basename(recorder.run.directory)
        self.earlier_runs: tuple[str, ...] = ()

    @property
    def are_kept(self) -> bool:
        return bool(self._top)

    def begin(self, state_directory: str) -> None:
        recorder = self._recorder
        self._top = os.path.join(state_directory, ownership.RECORDS)
        with recorder.unseen(), suppress(OSError):
            runs = sorted(self._directories(), key=os.path.getmtime)
            for old in runs[:-MAX_KEPT_RUNS]:
                shutil.rmtree(old, ignore_errors=True)
            self.earlier_runs = tuple({*map(os.path.basename, runs)} - {self.run_id})
        recorder.tally.copy_to(own := os.path.join(self._top, self.run_id))
        recorder.calls.journal.begin(own, recorder.tally.name)
        recorder.keep_creations_in(own)

    def inherit(self) -> None:
        """Take over what the earlier runs have made, for a run that continues from their state."""
        if self._top and os.environ.get("LOCAL_RANK", "0") == "0":
            self._recorder.creations.add(ownership.inherited(self._recorder.owned()))

    def discard_own(self) -> None:
        """Remove the records of a run that has not trained, which would push out those that the state needs."""
        if self._top:
            shutil.rmtree(os.path.join(self._top, self.run_id), ignore_errors=True)
            with suppress(OSError):
                os.rmdir(self._top)

    def counted(self) -> dict[str, dict[int, tallies.Amount]]:
        found: dict[str, dict[int, tallies.Amount]] = {}
        for directory in self._directories():
            found |= tallies.read(directory)
        return found

    def done_since(self, since_ns: int) -> list[Done]:
        """Return the first things that training has removed and made after a time, oldest first."""
        rows = []
        for directory in self._directories():
            with suppress(OSError):
                rows += repeats.journaled(directory, since_ns)
        rows.sort(key=lambda row: row[0])
        return [(path, step, left) for _, path, step, left in rows[:MAX_DONE]]

    def take_back(
        self, paths: Iterable[str], names: Collection[str], before: tallies.Tallies
    ) -> None:
        """Set the amounts of dead processes back to ``before``, for a log that has had these paths."""
        for path in paths if self._top else ():
            for name in names:
                run, generation = tallies.start_of(name)
                if (run, generation) != (self.run_id, self._recorder.generation):
                    directory = os.path.join(self._top, run)
                    tallies.take_back(directory, name, before.get(name, {}), path)

    def _directories(self) -> list[str]:
        with suppress(OSError):
            return [os.path.join(self._top, name) for name in os.listdir(self._top)]
        return []
