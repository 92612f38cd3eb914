"""One rank's part in verifying a resume: it records digests around each snapshot, and compares them after a restart."""

from __future__ import annotations

import dataclasses
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final, NamedTuple

import torch

from distroml.model.layout.checks import Check, Fallback, fallback_after
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import Captured, State
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.plans import Attempt, Digest
from distroml.runtime.script.inside.restore.rollback.verification import verdicts
from distroml.runtime.script.inside.restore.rollback.verification.digests import (
    Digester,
    Pending,
    shortened,
)
from distroml.runtime.script.inside.restore.rollback.verification.records import (
    Record,
    Records,
    Subject,
)
from distroml.runtime.script.inside.restore.rollback.verification.verdicts import Produced, Verdict
from distroml.runtime.script.inside.state.loaders import witness
from distroml.runtime.script.inside.state.loaders.parts import parts_of
from distroml.runtime.training.state.values.seeding import accelerator_in_use

MAX_BATCHES: Final = 64
"""The most batches of one source that are digested in one step."""
POLL_S: Final = 0.002
_REJECTS_NONDETERMINISM: Final = 2
"""Torch's debug mode for ``use_deterministic_algorithms(True)`` without ``warn_only``."""


class _Taken(NamedTuple):
    names: list[str]
    pending: Pending


@dataclasses.dataclass
class _Comparison:
    """A resume that has not been reported yet."""

    step: int
    record: Record | None
    is_kept: bool
    """Whether the snapshot is a kept state, which comes without a record."""
    produced: dict[Subject, _Taken] = dataclasses.field(default_factory=dict)
    replay: str = ""
    is_in_next_step: bool = False
    verdict: Verdict | None = None
    """What all ranks had found when they last met."""

    def awaits(self, subject: Subject) -> bool:
        is_timely = self.is_in_next_step or subject.kind == "before"
        return is_timely and subject in (self.record or ()) and subject not in self.produced


class Verifier:
    """Digests the batches around each snapshot and the weights after the next step. It is a ``witness.Witness``.

    Args:
        peers: all ranks, for calls from the script's thread.
        say: prints a line for all ranks.
    """

    def __init__(self, records: Records, peers: Peers, say: Callable[[str], None]) -> None:
        self._records, self._peers, self._say = records, peers, say
        self._digester, self._pid = Digester(), os.getpid()
        self.is_nearly_due = False
        """Whether a snapshot may follow the present step."""
        self._host_s = self._charged_device_s = 0.0
        self._last: dict[str, tuple[Subject, _Taken]] = {}
        """The last batch of each source, if it was digested."""
        self._counts = Counter[str]()
        self._snapshot: Attempt | None = None
        """The snapshot whose next step is under way."""
        self._unweighed: tuple[Attempt, Subject] | None = None
        """The snapshot whose next step has just ended, until the weights are digested."""
        self._comparison: _Comparison | None = None

    # --- batches ---

    @property
    def is_watching(self) -> bool:
        is_comparing = self._comparison is not None and self._comparison.is_in_next_step
        return self.is_nearly_due or self._snapshot is not None or is_comparing

    def watch_loaders(self) -> None:
        """Take the batches from the tracked training loaders, for a loop that does not call ``fetched`` itself."""
        witness.current = self

    def fetched(self, source: str, number: int, batch: object) -> None:
        """Note a batch before the script can change it."""
        self._last.pop(source, None)
        if not self.is_watching or self._counts[source] >= MAX_BATCHES or os.getpid() != self._pid:
            return
        self._counts[source] += 1
        with self._charged():
            if taken := self._of_batch(batch):
                self._last[source] = Subject("before", source, number), taken
                self._compare(subject := Subject("after", source, number), taken)
                if self._snapshot is not None:
                    self._record(self._snapshot, subject, taken)

    def counted(self, source: str, number: int, item: int) -> None:
        """Note the item of a loop over numbers, such as an epoch."""
        is_wanted = self._snapshot is not None or self._comparison is not None
        if is_wanted and self._counts[key := f"numbers of {source}"] < MAX_BATCHES:
            self._counts[key] += 1
            subject, taken = Subject("round", source, number), _Taken([""], Pending([b"%d" % item]))
            self._compare(subject, taken)
            if self._snapshot is not None:
                self._record(self._snapshot, subject, taken)

    def fetched_again(self, source: str, number: int, batch: object) -> None:
        """Note the batch at which a restart has stopped pulling ``source`` forward."""
        self._last.pop(source, None)
        subject = Subject("before", source, number)
        if self._comparison is not None and self._comparison.awaits(subject):
            with self._charged():
                if taken := self._of_batch(batch):
                    self._last[source] = subject, taken
                    self._compare(subject, taken)

    def differs(self, obstacle: Obstacle) -> None:
        """Note what a restart has found different on its way."""
        if self._comparison is not None:
            self._comparison.replay = self._comparison.replay or obstacle.reason

    def checking_loaders(self, **facts: bool) -> AbstractContextManager[None]:
        """Return a block in which a loader with other data is reported or raises ``NotRepeatable``, as the policy says."""
        goes_on = fallback_after(Check.LOADER, **facts) is Fallback.NONE
        return witness.tolerating(self.differs) if goes_on else nullcontext()

    # --- steps and snapshots ---

    def end_step(self, completed: int, state: State) -> None:
        """Note a step boundary at which a snapshot may be taken. ``weigh`` must follow, after that snapshot if any."""
        subject, comparison = Subject("weights", "", completed), self._comparison
        self._counts.clear()
        if self._snapshot is not None and completed > self._snapshot.step:
            self._unweighed = (self._snapshot, subject) if has_exact_kernels() else None
            self._snapshot = None
        if comparison is not None and completed > comparison.step:
            if comparison.awaits(subject) and has_exact_kernels():
                with self._charged():
                    self._compare(subject, self._of_weights(state))
            comparison.is_in_next_step = False

    def sharing(self, captured: Captured) -> Captured:
        """Return ``captured`` such that its snapshot's digests of the weights also serve the previous snapshot."""
        if self._unweighed is None:
            return captured
        (snapshot, subject), count, outline = (
            self._unweighed,
            captured.parameter_count,
            captured.outline,
        )

        def recording(digests: Sequence[Digest]) -> bytearray:
            self._records.add(snapshot, {subject: shortened(digests[:count])})
            return outline(digests)

        return captured._replace(outline=recording)

    def snapshot_taken(self, snapshot: Attempt, oldest: Attempt) -> None:
        """Begin the record of a snapshot that was captured through ``sharing``."""
        self._snapshot, self._unweighed = snapshot, None
        self._counts.clear()
        self._records.begin(snapshot, oldest)
        for subject, taken in [*self._last.values()]:
            self._record(snapshot, subject, taken)

    def weigh(self, state: State) -> None:
        """Record the weights if this step was the first after a snapshot, and no new snapshot has digested them."""
        if self._unweighed is not None:
            (snapshot, subject), self._unweighed = self._unweighed, None
            with self._charged():
                self._record(snapshot, subject, self._of_weights(state))

    def take_costs(self) -> tuple[float, float]:
        """Return how long digests have held up the host and the device since the last call."""
        total_s = self._digester.device_s
        costs = self._host_s, total_s - self._charged_device_s
        self._host_s, self._charged_device_s = 0.0, total_s
        return costs

    # --- after a restart ---

    def recover(
        self, snapshot: Attempt | None, *, is_kept: bool = False, is_spoiled: bool = False
    ) -> None:
        """Fetch the lost process's digests for the snapshot to resume from. All ranks call it.

        Args:
            is_spoiled: whether the ranks have gone back for their weights, which should now come out differently.
        """
        record = self._records.recover(snapshot, self._peers)
        if snapshot is not None and (is_spoiled or accelerator_in_use()):
            record = self._without_garbage(record, is_spoiled=is_spoiled)
        self._comparison = snapshot and _Comparison(snapshot.step, record, is_kept)

    def _without_garbage(self, record: Record | None, *, is_spoiled: bool) -> Record | None:
        """Leave out the weights unless all ranks have recorded theirs.

        An aborted collective gives its partners garbage without an error. Only the rank that aborts knows, and records nothing.
        """
        is_complete = record is None or any(subject.kind == "weights" for subject in record)
        if self._peers.agree(is_complete and not is_spoiled, all) or record is None:
            return record
        return {subject: found for subject, found in record.items() if subject.kind != "weights"}

    def stop_recording(self) -> None:
        """Record nothing more, since collectives are about to be aborted. Any thread may call this."""
        self._records.is_closed = True

    def begin_steps(self, *, is_resumed: bool) -> None:
        """Note that the script is about to make its next step, from the recovered snapshot or without it."""
        if not is_resumed:
            self._comparison = None
        elif self._comparison is not None:
            self._comparison.is_in_next_step = True

    def confer(self) -> None:
        """Collect the findings of all ranks, and report them once they are complete. All ranks call it at a snapshot."""
        if self._comparison is not None and not self._judge(self._comparison).is_open:
            self._report()

    def settle(self) -> str:
        """Wait for the findings of all ranks after the first step, and return the first difference, or an empty string."""
        if (comparison := self._comparison) is None:
            return ""
        while (verdict := self._judge(comparison)).is_open:
            time.sleep(POLL_S)
        return verdicts.first_difference(verdict)

    def _judge(self, comparison: _Comparison) -> Verdict:
        record, produced = comparison.record, {}
        is_open = comparison.is_in_next_step and any(key.kind != "before" for key in record or ())
        for subject, (names, pending) in [*comparison.produced.items()]:
            if (digests := pending.poll()) is None:
                is_open = True
            else:
                produced[subject] = Produced(names, digests)
        own = verdicts.judge(
            self._peers.rank, comparison.step, record, produced, comparison.replay, is_open=is_open
        )
        verdict = comparison.verdict = self._peers.agree(own, verdicts.merged)
        return verdict

    def end(self) -> None:
        """Record no more, and report what the ranks have found so far. It involves no other rank."""
        self._snapshot, self.is_nearly_due = None, False
        self._report()

    def _report(self) -> None:
        comparison, self._comparison = self._comparison, None
        if comparison is None or comparison.verdict is None:
            return
        if difference := verdicts.first_difference(comparison.verdict):
            log.rank().tell_drill("differs", difference)
        if comparison.verdict.findings or not comparison.is_kept:
            count, is_exact = len(self._peers.ranks), has_exact_kernels()
            self._say(verdicts.line(comparison.verdict, comparison.step, count, is_exact=is_exact))

    def _compare(self, subject: Subject, taken: _Taken) -> None:
        if self._comparison is not None and self._comparison.awaits(subject):
            self._comparison.produced[subject] = taken

    def _record(self, snapshot: Attempt, subject: Subject, taken: _Taken) -> None:
        self._digester.deliver(
            taken.pending, lambda found: self._records.add(snapshot, {subject: found})
        )

    def _of_batch(self, batch: object) -> _Taken | None:
        parts = parts_of(batch)
        return _Taken([*parts], self._digester.of_batch([*parts.values()])) if parts else None

    def _of_weights(self, state: State) -> _Taken:
        weights = state.weights()
        pending = self._digester.of_weights([*weights.values()]) if weights else Pending([])
        return _Taken([*weights], pending)

    @contextmanager
    def _charged(self) -> Iterator[None]:
        """Count the block's time as a cost of snapshots. The script's objects may raise anything, which ends it."""
        began_s = time.monotonic()
        with suppress(Exception):
            yield
        self._host_s += time.monotonic() - began_s


def has_exact_kernels() -> bool:
    """Return whether a step gives the same bits each time. A GPU counts even if the weights are offloaded."""
    return (
        not accelerator_in_use() or torch.get_deterministic_debug_mode() == _REJECTS_NONDETERMINISM
    )
