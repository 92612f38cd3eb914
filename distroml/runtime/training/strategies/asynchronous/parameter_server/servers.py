"""One rank's share of storing, updating and distributing the parameters.

The servers run in a background thread, on copies ("twins") of the model's parameters and optimizers, while the training
loop computes later steps. Ranks that hold no parameters only push and pull.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.training import torch_compat
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.state.guards import ShardedGradient
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.strategies.asynchronous.parameter_server.pushes import (
    Clip,
    Push,
    Update,
    refusal,
)
from distroml.runtime.training.strategies.asynchronous.twins import (
    TwinOptimizer,
    take_over,
    twin_of,
)
from distroml.runtime.training.strategies.sharding.cutting import balanced
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    is_known,
    needing_whole,
    takes_stand_ins,
)
from distroml.runtime.training.strategies.sharding.pieces import Pieces, saved_names
from distroml.runtime.training.strategies.sharding.sums import Key, Sums
from distroml.runtime.training.strategies.sharding.transport import (
    MAX_PLANS,
    Delivery,
    Shipment,
    Transport,
)
from distroml.runtime.training.strategies.sharding.weights import Weights
from distroml.spec import Compression, JobSpec


class Servers:
    """One rank's share of the parameter servers, which sum gradients, run the optimizers and distribute weights.

    All ranks must call ``push`` and ``pull`` together.

    Args:
        state: a newly built state, whose optimizers hand over their state.

    Raises:
        DistroMLError: an optimizer cannot run on the servers.
    """

    def __init__(self, state: TrainState, spec: JobSpec, device: torch.device) -> None:
        optimizers, saved = optimizers_of(state), saved_names(state.model)
        optimized = {
            parameter for optimizer in optimizers.values() for parameter in parameters_of(optimizer)
        }
        self.served = {
            name: parameter
            for name, parameter in parameters_by_name(state.model).items()
            if (parameter.requires_grad or parameter in optimized)
            and MODEL_PREFIX + name in saved.get(name, ())
        }
        """The model's parameters that the servers update, by name."""
        if optimized.difference(self.served.values()):
            raise refusal("An optimizer has a parameter that is not in the model's state_dict.")
        # Only torch's elementwise optimizers, in full precision, are known to give bitwise identical results on parts of a tensor.
        whole = needing_whole(optimizers, self.served)
        known = all(map(is_known, optimizers.values()))
        whole |= {
            name for name, parameter in self.served.items() if not known or parameter.itemsize == 2
        }
        twins = {name: twin_of(parameter) for name, parameter in self.served.items()}
        by_parameter: dict[Tensor, nn.Parameter] = {self.served[n]: twins[n] for n in twins}
        self.twin_optimizers = {
            key: TwinOptimizer(optimizer, by_parameter)
            for key, optimizer in optimizers.items()
            if not takes_stand_ins(optimizer)
        }
        self._optimizers = {
            key: self.twin_optimizers[key].optimizer
            if key in self.twin_optimizers
            else take_over(optimizer, by_parameter)
            for key, optimizer in optimizers.items()
        }
        self.model_lock = threading.RLock()
        """The lock on the model's parameter objects, held by the training loop or by a step of ``twin_optimizers``."""
        model = _module_of({alias: twins[name] for name in twins for alias in saved[name]})
        cut = balanced(twins, spec.distributed.servers, whole)
        self.pieces = Pieces(model, self._optimizers, cut, device, in_model=True)
        self._compression = spec.compression if spec.resources.workers > 1 else Compression()

    def join(self, rank_context: RankContext) -> None:
        """Set up the exchanges for a new generation."""
        transport = Transport(rank_context.group, self.pieces.device, rank_context.layout.nodes)
        self._rank_context = rank_context
        self._sums = Sums(self.pieces, transport, rank_context.layout, self._compression)
        self._weights = Weights(self.pieces, transport, rank_context.layout)
        self._to_owners = lru_cache(MAX_PLANS)(self._plan)

    def push(self, pushes: Mapping[int, Push], used: frozenset[str], excess: float) -> None:
        """Sum all shards' gradients on the ranks that hold the corresponding parameters.

        Args:
            pushes: this rank's pushes, by logical shard.
            used: the parameters for which any shard has a gradient.
            excess: the factor by which the sums are divided.

        Raises:
            CollectiveBroken: a rank was lost. The servers' state is unchanged.
        """

        def read(key: Key, shard: int) -> Tensor | None:
            piece, name = key
            whole = pushes[shard].gradients.get(name)
            return None if whole is None else whole[self.pieces.cut[name][piece].index]

        sums = self._sums
        sums.used = used
        with sums.counted(used):
            self._to_owners(used).enqueue(read, sums.target)
        sums.send_to_buddies()
        if excess != 1:
            sums.divide(excess)
        if any(isinstance(action, Clip) for push in pushes.values() for action in push.actions):
            sums.measure()
        sums.transport.finish()

    def update(self, actions: Sequence[Clip | Update]) -> set[str]:
        """Apply the recorded clips and optimizer steps locally, and return the parameters changed on any server."""
        for action in actions:
            if isinstance(action, Clip):
                self._sums.clip(action.names, action.norm)
            else:
                self._step(action)
        self._sums.clear()
        return set(self.pieces.changed)

    def pull(self) -> dict[str, Tensor]:
        """Gather and return copies of the parameters changed since the last pull, or of all after a recovery."""
        changed = list(self.pieces.changed)
        self._weights.gather()
        return {name: self.pieces.parameters[name].detach().clone() for name in changed}

    def _step(self, update: Update) -> None:
        optimizer = self._optimizers[update.optimizer]
        for group, options in zip(optimizer.param_groups, update.options, strict=True):
            group.update(options)
        for name in self._sums.used.intersection(update.names):
            twin = self.pieces.parameters[name]
            twin.grad = ShardedGradient.of(twin, "The optimizer uses a full gradient.")
        borrows = update.optimizer in self.twin_optimizers
        with self.model_lock if borrows else nullcontext():
            optimizer.step()
        for twin in parameters_of(optimizer):
            twin.grad = None
        if not (borrows or is_known(optimizer)) and not all(
            map(_are_tensors, optimizer.state.values())
        ):
            raise refusal(
                f"The optimizer {type(optimizer).__name__} keeps state that is not a tensor.",
                "Use another optimizer, or distributed.strategy: zero.",
            )

    def _plan(self, names: frozenset[str]) -> Shipment:
        shards, holders, sums = (
            self._rank_context.shards,
            self._rank_context.layout.holders,
            self._sums,
        )
        workers = tuple(map(shards.owner_of, range(shards.count)))
        return sums.transport.plan(
            Delivery(
                (piece, name), region.sizes, sums.wire_dtype(name), workers, holders[piece][:1]
            )
            for name in sorted(names)
            for piece, region in self.pieces.cut[name].items()
        )


def _are_tensors(slots: Any) -> bool:
    return isinstance(slots, dict) and all(isinstance(value, Tensor) for value in slots.values())


def _module_of(parameters: Mapping[str, nn.Parameter]) -> nn.Module:
    """Return a module that contains only ``parameters``, which are keyed by their checkpoint names."""
    module = nn.Module()
    torch_compat.parameter_table(module).update(
        {name.removeprefix(MODEL_PREFIX): parameter for name, parameter in parameters.items()}
    )
    return module
