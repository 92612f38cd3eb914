"""Initializes a sharded model's weights, dividing the work among the ranks.

A module's random numbers form one sequence, so a rank that needs only some rows would still have to draw them all.
Since the sequence is seeded by the module's name, one rank can initialize each module and send the others their rows
without changing the weights.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from distroml.runtime.training.adapter.base import overrides
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state.initialization.initial_weights import first_weights
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy

SHARED_FROM_BYTES = 64 * 1024 * 1024
"""The model size from which ranks share the initialization. A smaller one takes a fraction of a second."""


def initial_pieces(strategy: Strategy, state: TrainState) -> dict[int, StateBlob]:
    """Create this rank's pieces of the initial sharded state. All ranks must call this together.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    owned = strategy.rank_context.layout.owned_by(strategy.rank_context.group.rank)
    if not isinstance(strategy, ShardedStrategy) or not _agree_to_share(strategy):
        return {piece: strategy.initial(state, piece) for piece in owned}
    pieces = strategy.pieces
    sizes = {name: form.nbytes for name, form in pieces.forms.items()}
    parts: dict[int, dict[str, Tensor]] = {piece: {} for piece in owned}
    for names_by_rank in plan_draws(sizes, strategy.rank_context.group.world_size):
        _draw_and_exchange(strategy, state, names_by_rank, parts)
    return {piece: pieces.weights_at_rest(piece, parts[piece]) for piece in owned}


def plan_draws(sizes: Mapping[str, int], world_size: int) -> list[list[list[str]]]:
    """Assign the modules to ranks for initialization, in rounds of one module per rank.

    ``sizes`` holds each parameter's bytes, and ``result[round][rank]`` lists parameter names. Modules are ordered by
    size to balance each round.
    """
    by_module: dict[str, list[str]] = {}
    for name in sizes:
        by_module.setdefault(name.rpartition(".")[0], []).append(name)
    modules = sorted(by_module.values(), key=lambda names: -sum(sizes[name] for name in names))
    modules += [[]] * (-len(modules) % world_size)
    return [modules[at : at + world_size] for at in range(0, len(modules), world_size)]


def _agree_to_share(strategy: ShardedStrategy) -> bool:
    """Return whether all ranks agree to divide the initialization among them.

    They do not if the adapter has its own ``init_module``, which may rely on seeing every module.
    """
    adapter, pieces = strategy.adapter, strategy.pieces
    drawn_repeatedly = sum(
        parameter.nbytes
        for name, parameter in pieces.parameters.items()
        if is_hollow(parameter) and len(pieces.cut[name]) > 1
    )
    is_drawn_by_layers = not (adapter.spec.init_from or overrides(type(adapter), "init_module"))
    agrees = is_drawn_by_layers and drawn_repeatedly >= SHARED_FROM_BYTES
    return bool(strategy.rank_context.group.all_gather(torch.tensor(int(agrees))).all())


def _draw_and_exchange(
    strategy: ShardedStrategy,
    state: TrainState,
    names_by_rank: list[list[str]],
    parts: dict[int, dict[str, Tensor]],
) -> None:
    """Initialize this rank's module for one round, exchange rows with the other ranks, and add those received to
    ``parts``.
    """
    group, layout, pieces = (
        strategy.rank_context.group,
        strategy.rank_context.layout,
        strategy.pieces,
    )
    own = {name: pieces.parameters[name] for name in names_by_rank[group.rank]}
    drawn = dict(first_weights(strategy.adapter, state.model, own.values()))
    sends = [
        (drawn[parameter][region.index].cpu().contiguous(), layout.holders[piece][0])
        for name, parameter in own.items()
        for piece, region in sorted(pieces.cut[name].items())
    ]
    receives = []
    for rank, names in enumerate(names_by_rank):
        for name in names:
            for piece in sorted(parts.keys() & pieces.cut[name].keys()):
                sizes, dtype = pieces.cut[name][piece].sizes, pieces.forms[name].dtype
                parts[piece][name] = torch.empty(sizes, dtype=dtype, device="cpu")
                receives.append((parts[piece][name], rank))
    group.transfer(sends, receives)
