"""The pipeline stages and tensor slices that one rank computes in one generation, with their weights.

A weight that this rank stores as a single tensor is used directly. Other weights are gathered from their shards once
per step, not once per micro-batch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules.meta_parameters import fill
from distroml.runtime.training.strategies.mesh.pipeline.buffers import Constants
from distroml.runtime.training.strategies.mesh.pipeline.messages import Mailbox
from distroml.runtime.training.strategies.mesh.pipeline.stage_guard import elsewhere, with_classes
from distroml.runtime.training.strategies.mesh.split_model import SplitModel, Weight
from distroml.runtime.training.strategies.mesh.teams import Team, teams_of
from distroml.runtime.training.strategies.mesh.tensor.sliced import gathered
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.training.strategies.sharding.transport import Delivery, Shipment, Transport
from distroml.runtime.training.torch_compat import version_of


class LocalStages:
    """The pipeline stages and tensor slices that this rank computes, with their weights. It needs the pieces loaded."""

    def __init__(
        self, split: SplitModel, pieces: Pieces, rank_context: RankContext, transport: Transport
    ) -> None:
        self.split, self.group = split, rank_context.group
        self.teams = teams_of(split.mesh, rank_context.shards.owner_of)
        self.mail = Mailbox(rank_context.group, pieces.device, transport.side)
        self._pieces, self._layout, self.transport = pieces, rank_context.layout, transport
        self._classes = {parameter: type(parameter) for parameter in pieces.parameters.values()}
        self._guards = {parameter: elsewhere(name) for name, parameter in pieces.parameters.items()}
        self._constants = Constants(split.model)
        rank = rank_context.group.rank
        self._leaves = {
            weight: self._leaf(weight) for weight in split.weights if rank in self._users(weight)
        }
        self._leaves_at = {
            (team.number, stage): {
                weight: leaf
                for weight, leaf in self._leaves.items()
                if stage in weight.stages and rank in weight.users(team, stage)
            }
            for stage in range(len(split.stages))
            for team in self.teams_at(stage)
        }

    def teams_at(self, stage: int) -> list[Team]:
        """Return the teams (copies of the model) for which this rank computes ``stage``, or slices of it."""
        return [team for team in self.teams if self.group.rank in team.ranks_of(stage)]

    @cached_property
    def neighbours(self) -> set[int]:
        """The other ranks with which this one exchanges activations, or their gradients."""
        rank, pairs = self.group.rank, list(pairwise(range(len(self.split.stages))))
        routes = (
            route
            for team in self.teams
            for earlier, later in pairs
            for route in team.routes(earlier, later) | team.routes(later, earlier)
        )
        return {end for route in routes if rank in route for end in route} - {rank}

    def reporter(self, team: Team, asking: int) -> int:
        """Return the rank that sends the output of a team's last stage to rank ``asking``."""
        ranks = team.ranks_of(self.split.last_stage)
        return asking if asking in ranks else ranks[0]

    # --- computing ---------------------------------------------------------------------------------------------

    def guarded(self) -> AbstractContextManager[None]:
        """Return a context in which using a parameter outside ``computing`` raises an error."""
        return with_classes(self._guards)

    @contextmanager
    def computing(self, team: Team, stage: int) -> Iterator[Mapping[Weight, Tensor]]:
        """Make a stage's weights usable for one pass, and yield the tensors that receive their gradients."""
        leaves = self._leaves_at[team.number, stage]
        slices: dict[nn.Parameter, dict[int, Tensor]] = {}
        usable = {}
        for weight, leaf in leaves.items():
            if weight.tensor_slice is None:
                usable[weight.parameter] = self._classes[weight.parameter]
            else:
                slices.setdefault(weight.parameter, {})[weight.tensor_slice] = leaf
        line, axis = self.group.on(self._pieces.device), self.split.tensor_axis
        with with_classes(usable), axis.computing(line, team.ranks_of(stage), slices):
            versions = {weight: _version(leaf) for weight, leaf in leaves.items()}
            try:
                yield leaves
            except RuntimeError:
                self.group.check()  # torch may have wrapped what an exchange raised
                raise
            finally:
                for weight, leaf in leaves.items():
                    leaf.grad = None
                    if _version(leaf) != versions[weight]:
                        raise _changed_early(weight.name)

    def forward(self, stage: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a stage, within ``computing``."""
        for weight, leaf in self._leaves.items():
            if weight.tensor_slice is not None:  # train_step may just have frozen its layer
                leaf.requires_grad_(weight.parameter.requires_grad)
        with self._constants.checked():
            return gathered(self.split.stages[stage].forward(*args, **kwargs))

    # --- weights -----------------------------------------------------------------------------------------------

    def gather(self) -> None:
        """Gather the weights whose stored shards have changed. All ranks must call this together."""
        if changed := self._pieces.changed:
            self.transport.planned(self._plan, frozenset(changed)).run(
                lambda key, _: self._pieces.held[key[1]][key[0].name],
                lambda key: self._leaves[key[0]].data[key[0].index(key[1])],
            )
            changed.clear()

    def _users(self, weight: Weight) -> set[int]:
        places = ((team, stage) for team in self.teams for stage in weight.stages)
        return {rank for place in places for rank in weight.users(*place)}

    def _leaf(self, weight: Weight) -> Tensor:
        pieces, (first, *others) = self._pieces, weight.parts
        if first in pieces.held and not others:
            values = pieces.held[first][weight.name].detach()
        else:
            form = pieces.forms[weight.name][weight.region.index]
            values = torch.empty_like(form, device=pieces.device)
        if weight.tensor_slice is not None:
            return values
        fill(weight.parameter, values)
        return weight.parameter

    def _plan(self, names: frozenset[str]) -> Shipment:
        deliveries = []
        for weight in (weight for weight in self.split.weights if weight.name in names):
            users, dtype = sorted(self._users(weight)), weight.parameter.dtype
            for piece, part in weight.parts.items():
                holders = self._layout.holders[piece]
                targets: dict[int, list[int]] = defaultdict(list)
                for rank in users:
                    if len(weight.parts) > 1 or rank not in holders:
                        targets[self._nearest(holders, rank)].append(rank)
                deliveries += [
                    Delivery((weight, piece), part.sizes, dtype, (source,), tuple(ranks))
                    for source, ranks in targets.items()
                ]
        return self.transport.plan(deliveries)

    def _nearest(self, holders: tuple[int, ...], rank: int) -> int:
        nodes = self._layout.nodes
        return min(holders, key=lambda holder: (nodes[holder] != nodes[rank], abs(holder - rank)))


def _version(leaf: Tensor) -> tuple[int, int]:
    """Return a weight's version counter and address. An assignment to ``data`` changes only the address."""
    return version_of(leaf), leaf.data_ptr() if arithmetic_flags.detects_data_assignment() else 0


def _changed_early(name: str) -> DistroMLError:
    return DistroMLError(
        f"The parameter '{name}' was changed before dist.backward, as by nn.Embedding(max_norm=...). Its copies on other workers "
        "would differ. With pipeline or tensor parallelism only optimizers may change parameters."
    )
