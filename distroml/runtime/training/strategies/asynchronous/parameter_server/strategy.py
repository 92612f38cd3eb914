"""``parameter_server``: some ranks hold the parameters and the optimizer; all push gradients and pull weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.recovery.vote import (
    all_will_update,
    copy_of,
    spill_copies,
    take_in_memory,
)
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.asynchronous.base import DecoupledStrategy
from distroml.runtime.training.strategies.asynchronous.parameter_server.pulled import (
    PULLED_PREFIX,
    Pulled,
)
from distroml.runtime.training.strategies.asynchronous.parameter_server.pushes import (
    PushRules,
    refusal,
)
from distroml.runtime.training.strategies.asynchronous.parameter_server.servers import Servers
from distroml.runtime.training.strategies.sharding.pieces import saved_names


class ParameterServer(DecoupledStrategy):
    """The strategy in which servers update the parameters while workers compute on slightly stale weights.

    Each server's parameters are one piece of the state. The model holds the version that the current step reads, and
    the latest version whenever the ranks synchronize.
    """

    servers: Servers
    pulled: Pulled
    push_rules: PushRules
    _parameters: dict[str, Tensor]
    """All parameters of the model, by checkpoint name."""

    def new_state(self) -> TrainState:
        state = super().new_state()
        if any(self.adapter.trained_beside(state)):
            raise refusal(
                "The adapter trains a model, or has an optimizer, beside those of the state.",
                "Return them from build_model and build_optimizer.",
            )
        _warn_of_partial_sums(state, self.spec.resources.workers)
        self.servers = Servers(state, self.spec, self.adapter.device)
        self.pulled = Pulled(self.spec.distributed.max_staleness)
        self.push_rules = PushRules(
            self.adapter, state, self.servers.served, self.servers.model_lock
        )
        named, saved = parameters_by_name(state.model), saved_names(state.model)
        self._parameters = {alias: named[name] for name in saved for alias in saved[name]}
        return state

    def join(self, rank_context: RankContext) -> None:
        super().join(rank_context)
        self.servers.join(rank_context)

    # --- saving and restoring the state ------------------------------------------------------------------------

    def outline(self, state: TrainState) -> dict[str, Tensor]:
        with self.push_rules.set_aside():
            return super().outline(state)

    def serialize_state(self, state: TrainState) -> StateBlob:
        with self.push_rules.set_aside():
            blob, served = super().serialize_state(state), self.servers.pieces.saved_as
        common = {name: tensor for name, tensor in blob.tensors.items() if name not in served}
        return StateBlob(common | self.pulled.dump(), blob.values)

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        self.pulled.load(blob.tensors, self.adapter.device)
        common = {
            n: tensor for n, tensor in blob.tensors.items() if not n.startswith(PULLED_PREFIX)
        }
        with self.push_rules.set_aside():
            return super().restore_state(state, StateBlob(self._parameters | common, blob.values))

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        if self.servers.pieces.parameter_of(name) is not None:
            return self.servers.pieces.region_of(piece, name, shape)
        if piece == COMMON and name.startswith(PULLED_PREFIX):
            return Region.whole(shape)
        return super().region_of(piece, name, shape)

    def initial(self, state: TrainState, piece: int) -> StateBlob:
        pieces, served = self.servers.pieces, self.servers.served
        return pieces.initial(piece, ((pieces.parameters[name], served[name]) for name in served))

    def give(self, state: TrainState) -> dict[int, StateBlob]:
        return self.servers.pieces.give()

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        with self.push_rules.set_aside(), self.servers.pieces.set_aside():
            for twin in self.servers.twin_optimizers.values():
                twin.load()
        take_in_memory(self.servers.pieces.take, pieces)

    def before_saving(self, state: TrainState) -> None:
        if self.servers.twin_optimizers:
            self.servers.pieces.share_plain_slots(self.rank_context.group)
            with self.push_rules.set_aside(), self.servers.pieces.set_aside():
                for twin in self.servers.twin_optimizers.values():
                    twin.save()

    # --- steps -------------------------------------------------------------------------------------------------

    def refresh(self, state: TrainState) -> None:
        if weights := self.servers.pull():
            self.pulled.newest |= weights
            self.use_weights(0)

    def use_weights(self, updates_ago: int) -> None:
        """Load the weights from ``updates_ago`` updates earlier into the model."""
        with self.servers.model_lock, torch.no_grad():
            for name, values in self.pulled.before(updates_ago).items():
                self.servers.served[name].copy_(values)

    def snapshot(self, state: TrainState) -> StateBlob:
        """Return a copy of the state without the parameters: everything that ``train_step`` may change on a worker."""
        with self.push_rules.set_aside():
            blob = self.adapter.serialize_state(state)
        rest = {
            name: tensor for name, tensor in blob.tensors.items() if name not in self._parameters
        }
        return copy_of(StateBlob(rest, blob.values))

    def go_back(self, state: TrainState, snapshot: StateBlob) -> None:
        blob = copy_of(snapshot)
        with self.push_rules.set_aside():
            self.adapter.restore_state(
                state, StateBlob(self._parameters | blob.tensors, blob.values)
            )

    def skip_step(self, state: TrainState) -> None:
        """Vote on a skipped step. It makes no update, so the versions that later steps read stay unchanged."""
        self.vote_after(state.step)

    def vote_after(self, steps: int) -> None:
        """Vote on the update after ``steps`` steps, and back up the servers' state if the vote is interrupted.

        The step count is an argument because the worker's own step runs ahead of the servers. See ``recovery.vote``.
        """
        if not all_will_update(self.rank_context.group):
            self.kept[steps] = spill_copies(self.servers.pieces.give())

    def evaluate(self, state: TrainState, dist: Dist) -> Any:
        self.pulled.statistics = None
        result = super().evaluate(state, dist)
        for name, values in self.pulled.newest.items():
            if not torch.allclose(self.servers.served[name], values, 0, 0, equal_nan=True):
                raise refusal(f"evaluate changed the parameter '{name}'.")
        return result


def _warn_of_partial_sums(state: TrainState, workers: int) -> None:
    places = places_of(state.model)
    for place in places.all.values() if places and workers > 1 else ():
        matters = place.is_shared and place.is_used and not place.is_declared
        if matters and (place.changes_late or place.steers) and place.rule.adds:
            fallback = "Under parameter_server it has only this worker's share at that time."
            notices.warn(place, "is a sum that is used after dist.backward", fallback, Rule.SUM)
