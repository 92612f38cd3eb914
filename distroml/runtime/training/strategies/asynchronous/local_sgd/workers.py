"""The state of local SGD workers, each of which trains its own model for a round.

A worker is a logical shard. Between rounds all workers have the same model, which is the state common to all ranks. A
worker's own piece of the state is its ``PrivateState``. A rank with several workers swaps them in and out of one
``TrainState``.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import cast

from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.recovery.copies import keep, send_kept
from distroml.runtime.training.recovery.vote import copy_of
from distroml.runtime.training.state.optimizer_state import OWN_SLOT
from distroml.runtime.training.state.serialization import cache_names
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.strategies.asynchronous.base import (
    DecoupledStrategy,
    optimized_names,
)
from distroml.runtime.training.strategies.asynchronous.counts import Counts
from distroml.runtime.training.strategies.asynchronous.local_sgd.averaging import Averaging
from distroml.runtime.training.strategies.asynchronous.local_sgd.private_state import (
    PrivateState,
    prefix_of,
)

BACKGROUND_BYTES = 4 * 1024 * 1024
"""The model size from which backups of worker state are sent to other nodes during the next round.

Until they arrive, a failure rolls back further.
"""


@dataclass
class _Round:
    start: StateBlob
    pieces: dict[int, StateBlob]
    """The workers' pieces at the start of the round."""
    counts: Counts
    active: int
    """The worker whose model is in the ``TrainState``."""
    resting: dict[int, StateBlob] = field(default_factory=dict)
    """The models of this rank's other workers, once they differ from ``start``."""


class LocalWorkers(DecoupledStrategy):
    """The base class of strategies in which each worker trains its own model for a round.

    A subclass defines in ``outer_step`` how the workers' mean change updates the shared model.
    """

    _untrained: PrivateState
    _workers: dict[int, PrivateState]
    _for_others: dict[int, StateBlob]
    """The backups of other ranks' workers that this rank received in a recovery, held until ``begin``."""
    _averaging: Averaging
    _round: _Round
    _copying: Future[None] | None = None

    @property
    def steps_per_round(self) -> int:
        return self.spec.distributed.sync_every_n_steps

    def outer_step(self, name: str, delta: Tensor) -> Tensor:
        """Return the update for the shared parameter ``name``, given the workers' mean change ``delta``."""
        raise NotImplementedError

    # --- pieces ------------------------------------------------------------------------------------------------

    def new_state(self) -> TrainState:
        state = super().new_state()
        self._untrained, self._workers = PrivateState.take_out(state), {}
        return state

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        if piece == COMMON:
            return super().region_of(piece, name, shape)
        return Region.whole(shape) if name.startswith(prefix_of(piece)) else None

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        return {worker: private.dump(state, worker) for worker, private in self._workers.items()}

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        # A checkpoint of another strategy has one optimizer state, with which all workers begin.
        restored = PrivateState.take_out(state)
        first = restored if any(restored.slots.values()) else self._untrained
        whole = {
            at: piece if piece.tensors else first.dump(state, at) for at, piece in pieces.items()
        }
        self._load(state, {worker: whole.pop(worker) for worker in self.rank_context.shards.mine})
        self._for_others = whole

    def _load(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        self._workers = {
            worker: PrivateState.load(state, worker, piece, self.adapter.device)
            for worker, piece in pieces.items()
        }

    def begin(self, run: Run) -> None:
        keep(self.kept, run.state.step, run.blob(self), self.give(run.state) | self._for_others)
        self._for_others = {}
        self._averaging = Averaging(
            self.rank_context.group,
            self.rank_context.shards,
            self.spec.compression,
            self.adapter.device,
        )

    def finish_copying(self) -> None:
        """Wait for the background transfer of state backups, if any, and raise its error if it failed."""
        if self._copying is not None:
            copying, self._copying = self._copying, None
            copying.result()

    def after_step(self, run: Run, *, lasting: bool) -> None:
        self.finish_copying()
        knobs, step, rank_context = self.spec.distributed, run.state.step, self.rank_context
        is_due = step % (knobs.sync_every_n_steps * knobs.copy_every_n_syncs) == 0
        if (lasting or is_due) and step not in self.kept:
            keep(self.kept, step, run.blob(self), self.give(run.state))
            if lasting or not self._copies_in_background(run.state):
                send_kept(self.kept, step, rank_context.group, rank_context.layout)
                return
            # Sending host tensors needs only the methods that every ``Group`` has.
            channel = cast(RankGroup, rank_context.group.sub(rank_context.group.ranks, "copies"))
            thread = ThreadPoolExecutor(1, "buddy-copies")
            self._copying = thread.submit(send_kept, self.kept, step, channel, rank_context.layout)
            thread.shutdown(wait=False)

    def _copies_in_background(self, state: TrainState) -> bool:
        """Return whether to send state backups during the next round. All ranks agree, since they have the same model."""
        size_bytes = sum(weight.nbytes for weight in state.model.parameters())
        return size_bytes >= BACKGROUND_BYTES and len(set(self.rank_context.layout.nodes)) > 1

    def leave(self) -> None:
        # Closing the group ends the transfer. Wait for that, since a recovery reads the copies that it modifies.
        if self._copying is not None:
            wait([self._copying])
            self._copying = None

    # --- rounds ------------------------------------------------------------------------------------------------

    def begin_round(self, state: TrainState) -> None:
        kept = self.kept.get(state.step, {})
        pieces = {at: kept.get(at) or copy_of(piece) for at, piece in self.give(state).items()}
        start = _cloned(self.adapter.serialize_state(state))
        self._round = _Round(
            start, pieces, Counts(state.model), active=self.rank_context.shards.mine[0]
        )

    @contextmanager
    def as_worker(self, state: TrainState, worker: int) -> Iterator[None]:
        """Swap the model and private state of one of this rank's workers into ``state`` for the block."""
        now = self._round
        if worker != now.active:
            now.resting[now.active] = copy_of(self.adapter.serialize_state(state))
            model = now.resting.pop(worker) if worker in now.resting else _cloned(now.start)
            self.adapter.restore_state(state, model)
            now.active = worker
        self._workers[worker].put_into(state)
        try:
            yield
            now.counts.note(worker)
        finally:
            self._workers[worker] = PrivateState.take_out(state)

    def end_round(self, state: TrainState, samples: Sequence[int]) -> None:
        """Average all workers' models, weighted by ``samples``, and apply the outer step to the shared model.

        Raises:
            CollectiveBroken: a rank is gone; the round must be undone.
        """
        now, live = self._round, self.adapter.serialize_state(state)
        first_names = {
            MODEL_PREFIX + name: MODEL_PREFIX + first
            for name, first in optimized_names(state).items()
        }
        tied = {name for name, first in first_names.items() if name != first}
        blobs, caches = now.resting | {now.active: live}, cache_names(state)
        apart = tied | caches
        ends = {
            worker: StateBlob(
                {n: t for n, t in blob.tensors.items() if n not in apart}, blob.values
            )
            for worker, blob in blobs.items()
        }
        trained = {name for name in live.tensors if name in first_names or name.endswith(OWN_SLOT)}
        changes, values = self._averaging.changes(now.start, ends, samples, trained)
        now.counts.merge(self.rank_context.group, samples)
        tensors = live.tensors | self._averaging.of_first_worker(blobs, caches)
        for name, (base, delta) in changes.items():
            moved = base.add_(self.outer_step(name, delta) if name in trained else delta)
            tensors[name] = moved.to(tensors[name].device, tensors[name].dtype)
        tensors |= {name: tensors[first_names[name]] for name in tied & tensors.keys()}
        self.adapter.restore_state(state, StateBlob(tensors, values))
        now.counts.put()
        del self._round

    def undo_round(self, state: TrainState) -> None:
        self.adapter.restore_state(state, self._round.start)
        self._load(state, self._round.pieces)
        del self._round


def _cloned(blob: StateBlob) -> StateBlob:
    """Return a deep copy of ``blob`` whose tensors stay on their devices."""
    tensors = {name: tensor.detach().clone() for name, tensor in blob.tensors.items()}
    return StateBlob(tensors, copy.deepcopy(blob.values), dict(blob.regions))
