"""Gathers the full weights for a step that uses them after ``dist.backward``, as a moving average does.

Such a step needs other ranks after its sharded state has changed, so the vote before the update (``recovery.vote``)
does not make it safe. The step therefore copies the state, and restores it if a rank is lost meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Protocol

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.recovery.vote import copy_of, spill_copies
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.snapshot import Snapshot
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.attempt import StepAttempt
from distroml.runtime.training.step.undo.state_copy import Serializer
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Delivery, Shipment, Transport

DONE = -1
"""The request of a rank that needs no more weights in this step. Other ranks send their number of updates so far."""


class PieceHolder(Serializer, Protocol):
    """The members of a ``ShardedStrategy`` that ``WholeWeights`` uses. Several are replaced in each generation."""

    rank_context: RankContext
    transport: Transport
    pieces: Pieces
    kept: dict[int, dict[int, StateBlob]]

    @property
    def keeps_whole_model(self) -> bool: ...

    def give(self, state: TrainState) -> dict[int, StateBlob]: ...

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None: ...

    def refresh(self, state: TrainState) -> None: ...

    def end_step(self) -> None: ...


class _Lost(BaseException):
    """Carries a broken exchange past the ``except`` clauses of the step."""


class WholeWeights:
    """Gathers the full weights on demand for a step that uses them after ``dist.backward``.

    It lives as long as its strategy.

    Args:
        places: the analysis of the model's and the adapter's mutable state. None disables gathering.
    """

    _state: TrainState

    def __init__(self, strategy: PieceHolder, places: Places | None) -> None:
        self._strategy, self._places = strategy, places
        self.is_offered = False
        """Whether the adapter might use the full weights. If so, each step ends by serving ranks that still need them.
        """
        self._was_used = False
        self._generation: object = None
        self._undo: Callable[[], None] | None = None
        self._updates = 0
        self._lent: dict[str, Tensor] = {}
        """The parameters' original data, while they point at gathered full copies."""
        self._is_for_all = False

    @contextmanager
    def offered(self, attempt: StepAttempt) -> Iterator[None]:
        """Let the step in the block fetch the full weights, and roll it back if that fails.

        Raises:
            CollectiveBroken: a rank was lost. The state has been restored.
        """
        self._state, self._updates, self._undo = attempt.state, 0, self._prepare(attempt.state)
        try:
            yield
        except _Lost as lost:
            self._restore_parameter_memory()
            if self._undo is None:
                raise DistroMLError(
                    f"train_step used the weights after dist.backward for the first time, and that failed: {lost}"
                ) from None
            self._strategy.end_step()
            attempt.undo.cover_weights(self._undo)
            attempt.undo.rollback(weights=True)
            raise CollectiveBroken(str(lost)) from None
        finally:
            self._restore_parameter_memory()
            self._undo = None
        with suppress(CollectiveBroken):  # this rank's step is complete
            while self.is_offered and self._exchange(DONE):
                pass

    def keep(self, state: TrainState, *, all_have_voted: bool) -> None:
        """Copy the pieces before their update, if this step may have to be rolled back."""
        kept = self._strategy.kept
        if all_have_voted:  # so all have completed the step before
            kept.pop(state.step - 1, None)
        if self._undo is not None and state.step not in kept:
            pieces = self._strategy.give(state)
            if self._was_used:
                kept[state.step] = {piece: copy_of(blob) for piece, blob in pieces.items()}
            else:  # the job may never need memory for that
                kept[state.step] = spill_copies(pieces)

    def fetch(self, used: Tensor) -> bool:
        """Gather the full parameters if that provides the values of ``used``, and return whether it did."""
        strategy = self._strategy
        if not self.is_offered or not (strategy.keeps_whole_model or used in strategy.pieces.names):
            return False
        try:
            self._exchange(self._updates)
        except CollectiveBroken as error:
            raise _Lost(str(error)) from error
        return True

    def before_update(self) -> None:
        """Write back and free any full copies before an optimizer changes the pieces, and count the update."""
        self.settle()
        self._updates += 1

    def settle(self) -> None:
        """Free the gathered full weights, writing any changes that the step made back to this rank's shards.

        Raises:
            DistroMLError: the step changed a weight although only some ranks had gathered the weights.
        """
        pieces = self._strategy.pieces
        for name in self._lent:
            for part in pieces.parts[name]:
                now = pieces.parameters[name].data[part.region.index]
                if self._is_for_all:
                    part.values.data.copy_(now)
                elif not now.allclose(part.values, 0, 0, equal_nan=True):
                    self._restore_parameter_memory()
                    raise DistroMLError(
                        f"train_step changed the parameter '{name}' on some workers only."
                    )
        if self._is_for_all:
            pieces.changed.update(self._lent)
        self._restore_parameter_memory()

    def _restore_parameter_memory(self) -> None:
        for name, memory in self._lent.items():
            self._strategy.pieces.parameters[name].data = memory
        self._lent = {}

    def _prepare(self, state: TrainState) -> Callable[[], None] | None:
        """Return a function that restores the current state, or None if the step is unlikely to use the full weights."""
        strategy, places = self._strategy, self._places
        if places is None:
            return None
        is_likely = self._was_used
        if self._generation is not strategy.rank_context:
            # A new rank is missing what is made on first use, and has not seen earlier steps.
            flags = torch.tensor([places.reads_model_late, places.has_copies, self._was_used])
            reads, has_copies, self._was_used = strategy.transport.all_gather(flags).any(0).tolist()
            self._generation, self.is_offered = strategy.rank_context, reads or has_copies
            is_likely = self._was_used or reads
        if not is_likely:
            return None
        common = copy_of(strategy.serialize_state(state))
        attributes = Snapshot(places, state.model.modules())

        def undo() -> None:
            attributes.put_back()
            state.become(strategy.restore_state(state, common))
            strategy.take(state, strategy.kept.pop(state.step))

        return undo

    def _exchange(self, wish: int) -> bool:
        """Gather the full weights on the ranks whose ``wish`` is not ``DONE``, and return whether there were any."""
        strategy, pieces = self._strategy, self._strategy.pieces
        request = torch.tensor([wish, self._updates], device="cpu")
        wishes, updates = strategy.transport.all_gather(request).t().tolist()
        targets = tuple(rank for rank, wanted in enumerate(wishes) if wanted != DONE)
        if not targets:
            return False
        if len(set(updates)) > 1:
            raise DistroMLError(
                "train_step uses the weights between dist.backward and optimizer.step() on some workers only. Use them on "
                "all workers there, or after the step."
            )
        if (
            not self._was_used
            and not strategy.keeps_whole_model
            and strategy.rank_context.group.rank == 0
        ):
            say(
                "train_step uses the weights after dist.backward, so each worker gathers all of them there, and keeps a copy of "
                "its own parts."
            )
        self._was_used = True
        if strategy.keeps_whole_model:
            strategy.refresh(self._state)
            return True
        whole = {
            name: torch.empty_like(form, device=pieces.device)
            for name, form in pieces.forms.items()
            if wish != DONE
        }
        strategy.transport.planned(self._plan, frozenset(map(str, targets))).run(
            lambda key, _: pieces.held[key[0]][key[1]],
            lambda key: whole[key[1]][pieces.cut[key[1]][key[0]].index],
        )
        self._is_for_all = len(targets) == len(wishes)
        for name, values in whole.items():
            parameter = pieces.parameters[name]
            self._lent[name], parameter.data = parameter.data, values
        return True

    def _plan(self, ranks: frozenset[str]) -> Shipment:
        pieces, holders = self._strategy.pieces, self._strategy.rank_context.layout.holders
        targets = tuple(sorted(map(int, ranks)))
        return self._strategy.transport.plan(
            Delivery(
                (piece, name), region.sizes, pieces.forms[name].dtype, holders[piece][:1], targets
            )
            for name, regions in sorted(pieces.cut.items())
            for piece, region in regions.items()
        )
