"""The tallies and journals that runs keep beside their states, with which a later run proves what they have written since."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from distroml.runtime.script.inside.injected.workdir.undo import delegation, repeats, tallies
from distroml.runtime.script.inside.injected.workdir.undo.recording import ownership
from distroml.spec import FEW_HOSTS

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder
    from distroml.runtime.script.inside.restore.rollback.plans import RankInfo

MAX_KEPT_RUNS = 4
"""How many runs' records stay in a state directory."""
MAX_DONE = 2048
Done = tuple[str, int, Any]
"""A ``repeats.Done`` of plain values."""
Journaled = dict[tuple[int, str, int], Any]
"""What changes have left, by their time, path and step."""


class Records:
    """One rank's access to the records. There are none until ``begin``.

    Each process may have some. So only the first rank of each host reads them, and in a large run only rank 0.
    """

    def __init__(self, recorder: Recorder, rank_info: RankInfo) -> None:
        self._recorder, self._top = recorder, ""
        rank, nodes = rank_info.rank, rank_info.nodes
        self._reads = rank == (nodes.index(nodes[rank]) if len({*nodes}) <= FEW_HOSTS else 0)
        self.run_id = os.path.basename(recorder.run.directory)
        self.earlier_runs: tuple[str, ...] = ()

    @property
    def are_kept(self) -> bool:
        return bool(self._top)

    def begin(self, state_directory: str) -> None:
        recorder = self._recorder
        self._top = os.path.join(state_directory, ownership.RECORDS)
        with recorder.unseen(), suppress(OSError):
            runs = self._directories()
            self.earlier_runs = tuple({*map(os.path.basename, runs)} - {self.run_id})
            for old in sorted(runs * self._reads, key=os.path.getmtime)[:-MAX_KEPT_RUNS]:
                shutil.rmtree(old, ignore_errors=True)
        recorder.tally.copy_to(own := os.path.join(self._top, self.run_id))
        recorder.calls.journal.begin(own, recorder.tally.name)
        recorder.keep_creations_in(own)

    def inherit(self) -> None:
        """Take over what the earlier runs have made, for a run that continues from their state."""
        if self._top and self._reads:
            self._recorder.creations.add(ownership.inherited(self._recorder.owned()))

    def discard_own(self) -> None:
        """Remove the records of a run that has not trained, which would push out those that the state needs."""
        if self._top:
            delegation.remove_together(os.path.join(self._top, self.run_id))
            with suppress(OSError):
                os.rmdir(self._top)

    def counted(self) -> dict[str, dict[int, tallies.Amount]]:
        """Return this rank's share of the tallies."""
        found: dict[str, dict[int, tallies.Amount]] = {}
        for directory in self._directories() if self._reads else ():
            found |= tallies.read(directory)
        return found

    def journaled(self, since_ns: int) -> Journaled:
        """Return this rank's share of the first things that training has removed and made after a time."""
        rows = []
        for directory in self._directories() if self._reads else ():
            with suppress(OSError):
                rows += repeats.journaled(directory, since_ns)
        rows.sort(key=lambda row: row[0])
        return {(at_ns, path, step): left for at_ns, path, step, left in rows[:MAX_DONE]}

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


def done_since(journaled: Journaled, since_ns: int) -> list[Done]:
    """Return the changes from a time on, oldest first."""
    rows = sorted(journaled.items(), key=lambda row: row[0][0])
    return [(path, step, left) for (at_ns, path, step), left in rows if at_ns >= since_ns]
