"""Loading a kept state into the arenas, from where it is restored like any memory snapshot."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from operator import itemgetter
from typing import TypeVar

from distroml.errors import DistroMLError, StoreError
from distroml.runtime.checkpoint.kept.folder import DAMAGE, RankFile, StateFolder, in_parallel
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.kept.keeping import Keeping
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers, union
from distroml.runtime.script.inside.restore.rollback.notes import Suspect
from distroml.runtime.script.inside.restore.rollback.plans import Label, old_ranks_of
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots
from distroml.runtime.script.inside.state import resizes

T = TypeVar("T")


class Damaged(Exception):
    """A kept state's files are not as they were written. All ranks raise it."""


class Loader:
    """One rank's access to the states of a state directory. All ranks make the same calls.

    Each call raises ``DistroMLError`` on all ranks if the store fails, since the script would otherwise start over.
    """

    def __init__(
        self, keeping: Keeping, snapshots: Snapshots, peers: Peers, say: Callable[[str], None]
    ) -> None:
        self._terms, self._snapshots, self._peers, self._say = keeping.terms, snapshots, peers, say
        self._folder, self._fetch = StateFolder(keeping.terms.place), keeping.fetch
        self.loaded: State | None = None
        self.has_lost_progress = False
        """Whether a whole state of an earlier run has been passed over, although the script has no newer save."""

    def has_older(self, step: int) -> bool:
        """Return whether there is a whole state from before ``step``."""
        return any(not state.missing and state.name.step < step for state in self._states)

    def load_newest(self, first: int, suspect: Suspect | None, code: str) -> Label | None:
        """Make the newest usable state the newest snapshot, and say why any newer one is passed over.

        Args:
            first: the earliest step from which the script's loop can resume.
            suspect: the states that have given way in this run.
            code: a digest of the user's code.
        """
        suspect = suspect or self._suspect_of_last_run(first, code)
        for state in self._states:
            name = state.name
            try:
                is_earlier = suspect and (name.run, name.generation) < (self._terms.run, suspect.generation)  # fmt: skip
                if suspect and is_earlier and name.step >= suspect.step:
                    reason = "gives way, since the script has failed from it before"
                elif not (reason := self._why_not(state, first)):
                    return self._load(state)
            except Damaged as error:
                reason = f"is damaged: {str(error).rstrip('.')}"
            self.has_lost_progress |= name.run != self._terms.run and not (state.missing or first)
            self._say(f"the state of step {name.step} in {self._terms.place} {reason}")
        return None

    @cached_property
    def _states(self) -> list[State]:
        self._fetch()
        if len(self._peers.agree({self._terms.token}, union)) > 1:
            self._say(f"the hosts do not share {self._terms.place}, so no state there will be whole; name a shared folder or a bucket")  # fmt: skip
        found = self._together(self._folder.states if self._peers.rank == 0 else list[State])
        return self._peers.agree(found, itemgetter(0))

    def _suspect_of_last_run(self, first: int, code: str) -> Suspect | None:
        """Return the states that the last run's failure speaks against, if the script has something to fall back to."""
        failure, code = self._peers.agree((self._terms.failure, code), itemgetter(0))
        if failure is None or failure.suspect_step is None or failure.code != code:
            return None
        is_needed = failure.is_unusable or first or self.has_older(failure.suspect_step)
        return Suspect(failure.suspect_step, 0) if is_needed else None

    def _why_not(self, state: State, first: int) -> str:
        if state.missing:
            return "was not written to its end"
        if state.name.step < first:
            return "is older than the script's own save"
        if (
            state.rank_count == len(self._peers.ranks)
            or self._terms.accepts_changes
            or resizes.is_allowed()
        ):
            return ""
        reason = f"is of {state.rank_count} ranks, and not of {len(self._peers.ranks)}"
        if state.name.run == self._terms.run:  # the run has lost or gained hosts
            return reason
        raise DistroMLError(
            f"The state in {self._terms.place} {reason}. To continue from it anyway, add --accept-changes."
        )

    def _load(self, state: State) -> Label:
        """Load a state, or raise ``Damaged``. Each rank reads its share of the files, however many there are."""
        ranks = old_ranks_of(self._peers.rank, len(self._peers.ranks), state.rank_count)
        files = self._together(partial(in_parallel, partial(self._folder.open, state), ranks))

        def read(targets: Mapping[bytes, memoryview]) -> None:
            left = {**targets}
            for file in files:
                self._folder.read_into(file, left)
                left = {key: left[key] for key in left.keys() - _sizes_in(file).keys()}

        label = self._snapshots.adopt(
            state.name.step,
            state.rank_count,
            dict(zip(ranks, map(_sizes_in, files), strict=True)),
            lambda targets: self._together(partial(read, targets)),
        )
        if label is None:
            raise Damaged("a tensor does not match its digest.")
        self.loaded = state
        return label

    def _together(self, read: Callable[[], T]) -> T:
        """Return the result of ``read``, or raise on all ranks if it fails on any."""
        results, problem = [], (0, "")
        try:
            with log.unseen():
                results.append(read())
        except StoreError as error:
            problem = 1 if isinstance(error, DAMAGE) else 2, error.detail
        weight, text = self._peers.agree(problem, max)
        if weight == 1:
            raise Damaged(text)
        if weight:
            raise DistroMLError(f"DistroML cannot read the state in {self._terms.place}: {text}")
        return results[0]


def _sizes_in(file: RankFile) -> dict[bytes, int]:
    """Return the size of each blob of a rank, starting with the outline."""
    sizes = {blob.digest: blob.size_bytes for blob in file.header.blobs}
    return {file.header.outline: sizes[file.header.outline]} | sizes
