"""Position tracking for loaders that must be reread: iterable datasets, stateful loaders and custom iterators.

Reading again is exact, where a ``state_dict`` often is not: most leave out shuffle buffers and the generators of loading processes.
So a ``state_dict`` only shortens a long replay, and the batches that follow it must have the checksum that they had before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.runtime.script.inside.state.alone import without_collectives
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.loaders import checksums
from distroml.runtime.script.inside.state.loaders.batches import (
    MAX_REPLAY_S,
    Batches,
    NotRepeatable,
)
from distroml.runtime.script.inside.state.loaders.inputs import KEPT_ITERATOR
from distroml.runtime.script.inside.state.loaders.record import FACTS, ITER, Moments

CHECKPOINT_EVERY_S = 5.0
"""The target interval between loader checkpoints, measured in time spent on loading."""
MIN_BATCHES_BETWEEN, MAX_BATCHES_BETWEEN = 32, 512
"""The bounds on the number of batches between two loader checkpoints.

There must be enough to verify a checkpoint, and few enough for the record to hold all their RNG states.
"""
MAX_CHECKPOINT_BYTES = 4 * 2**20

_END = object()


class Checkpoint(NamedTuple):
    """The pickled ``state_dict`` of a loader or its dataset after ``batches`` batches of a pass."""

    batches: int
    checksum: int
    loading_s: float
    state: ByteLog


_START = Checkpoint(0, 0, 0.0, ByteLog(""))


class StreamBatches(Batches):
    """A tracker for any iterable loader, which observes only ``iter`` and ``next``."""

    _has_own_variables = True

    def __init__(self, loader: Any, name: str, iterate: Callable[[Any], Iterator[Any]]) -> None:
        super().__init__(loader, name, iterate)
        self._checkpoints: list[Checkpoint] = []
        """The last two checkpoints of this pass. A replay uses the older, so that it has batches to verify."""
        self._takes_checkpoints = _holder_of_state(loader) is not None
        self._shortened_at = -1
        """The last pass in which the record's entries before a loader checkpoint were dropped, or -1."""

    @property
    def _checkpoint(self) -> Checkpoint | None:
        return self._checkpoints[0] if len(self._checkpoints) == 2 else None

    @property
    def _can_replay_all(self) -> bool:
        return self._shortened_at < self.progress.first and self.progress.loading_s <= MAX_REPLAY_S

    @property
    def rereading_s(self) -> float:
        return self.progress.loading_s - (self._checkpoint or _START).loading_s

    def _outlives_pass(self) -> bool:
        return self._is_persistent or self._inputs.has_open_iterator

    def _forget_loading(self) -> None:
        self._checkpoints, self._shortened_at = [], -1

    def _before_pass(self) -> None:
        self._checkpoints = []

    def _next(self, iterator: Iterator[Any]) -> Any:
        progress = self.progress
        if self._takes_checkpoints and self._is_checkpoint_due():
            self._take_checkpoint()
        with self._recording(progress.count):
            batch = next(iterator)
        progress.checksum = checksums.extend(progress.checksum, batch)
        return batch

    def _is_checkpoint_due(self) -> bool:
        last = self._checkpoints[-1] if self._checkpoints else _START
        batches = self.progress.count - last.batches - self.ahead - self._workers
        is_slow = self.progress.loading_s - last.loading_s >= CHECKPOINT_EVERY_S
        return batches >= (MIN_BATCHES_BETWEEN if is_slow else MAX_BATCHES_BETWEEN)

    def _take_checkpoint(self) -> None:
        progress, state = self.progress, None
        # state_dict may be untested in this script, or may need all ranks to call it at once.
        with suppress(Exception), without_collectives():
            state = pickling.dumps(_holder_of_state(self.loader()).state_dict())
        if state is None or len(state) > MAX_CHECKPOINT_BYTES:
            self._takes_checkpoints, self._checkpoints = False, []
            return
        state_log = ByteLog("the state_dict of a loader", [state])
        checkpoint = Checkpoint(progress.count, progress.checksum, progress.loading_s, state_log)
        self._checkpoints, self._replayed = [*self._checkpoints[-1:], checkpoint], {}

    def _make_room(self) -> bool:
        if (checkpoint := self._checkpoint) is not None:
            self._shortened_at, start = self.progress.number, checkpoint.batches
            self._record = self._record.only(
                lambda number, moment: number >= self._shortened_at and not 0 <= moment < start
            )
        return not self._record.is_full

    def _risk(self) -> Obstacle | None:
        if self.progress.gap or self._checkpoint or self._can_replay_all:
            return self.progress.gap
        return NoSnapshot.LONG_STREAM(loader=self.name, minutes=round(MAX_REPLAY_S / 60))

    def _details(self) -> Any:
        return self._checkpoints, self._shortened_at

    def _load_details(self, details: Any) -> None:
        self._checkpoints, self._shortened_at = details

    def _replay(self, passes: list[Moments], last: deque[Any]) -> Iterator[Any]:
        is_quick = self._can_replay_all and self.progress.loading_s < 2 * CHECKPOINT_EVERY_S
        if self._checkpoint is not None and not is_quick:
            attributes = vars(self.loader())
            iterator_attributes = {
                name: attributes[name] for name in KEPT_ITERATOR if name in attributes
            }
            iterator, checksum = self._replay_from(self._checkpoint, passes[-1], last)
            if iterator is not None and checksum == self.progress.checksum:
                return iterator
            if not self._can_replay_all:
                problem = NotResumed.INCOMPLETE_STREAM_STATE(loader=self.name)
                if iterator is None:
                    raise NotRepeatable(problem)
                self._differs(problem)
                self._go_on_from(checksum)
                return iterator
            self._takes_checkpoints, self._checkpoints, iterator = False, [], None
            attributes.update(iterator_attributes)
        checksum = 0
        for moments in passes:
            self._inputs.assign(moments[ITER])
            started = self._start()
            checksum = self._read_again(started, moments, 0, checksum, last)
        if checksum != self.progress.checksum:
            self._differs(NotResumed.OTHER_BATCHES(loader=self.name))
            self._go_on_from(checksum)
        return started

    def _go_on_from(self, checksum: int) -> None:
        """Make the batches that this process has read the ones that the next replay is compared with."""
        self.progress.checksum = max(0, checksum)

    def _replay_from(
        self, checkpoint: Checkpoint, moments: Moments, last: deque[Any]
    ) -> tuple[Iterator[Any] | None, int]:
        """Replay from ``checkpoint``, and return the iterator and the checksum, or no iterator if loading fails."""
        self._inputs.assign(moments[ITER])
        # Many datasets retain the loaded state, and would start there again in the next epoch.
        with suppress(Exception), self._inputs.constants_preserved():
            _holder_of_state(self.loader()).load_state_dict(
                pickling.loads(checkpoint.state.parts[0])
            )
            iterator = self._start()
            start, checksum = checkpoint.batches, checkpoint.checksum
            return iterator, self._read_again(iterator, moments, start, checksum, last)
        return None, -1

    def _read_again(
        self, iterator: Iterator[Any], moments: Moments, start: int, checksum: int, last: deque[Any]
    ) -> int:
        facts = moments[FACTS]
        for moment in range(start, facts["count"] + facts["has_ended"]):
            self._inputs.assign(moments.get(moment, {}))
            if (batch := next(iterator, _END)) is _END:
                return checksum if moment == facts["count"] else -1
            checksum = checksums.extend(checksum, batch)
            last.append(batch)
        return checksum


def _holder_of_state(loader: Any) -> Any:
    """Return the object whose ``state_dict`` has the loader's position, or None."""
    dataset = vars(loader).get("dataset")
    if _has_shuffle_buffer(dataset):
        return None
    # The dataset of this process knows nothing of its copies in the workers.
    for candidate in (loader,) if vars(loader).get("num_workers") else (loader, dataset):
        if hasattr(type(candidate), "state_dict") and hasattr(type(candidate), "load_state_dict"):
            return candidate
    return None


def _has_shuffle_buffer(part: object) -> bool:
    """Return whether ``part`` is a shuffled Hugging Face dataset, whose ``state_dict`` loses samples."""
    if not type(part).__module__.startswith("datasets."):
        return False
    attributes = vars(part)
    inner = [
        attributes.get("_ex_iterable"),
        attributes.get("ex_iterable"),
        *attributes.get("ex_iterables", ()),
    ]
    return "BufferShuffled" in type(part).__name__ or any(map(_has_shuffle_buffer, inner))
