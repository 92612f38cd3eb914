"""Adds up a mesh's gradients in an order that the mesh alone decides: parts of a shard, shards of a team, then teams.

With one team that is the order of ``data_parallel``, provided that the uses of a tied weight are added first. So its gradient
then goes to its first stage with each micro-batch. Otherwise each stage has a sum of its own, which travels once.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import compress, pairwise

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.strategies.mesh.local_stages import LocalStages
from distroml.runtime.training.strategies.mesh.pipeline.schedules import Action
from distroml.runtime.training.strategies.mesh.split_model import Weight
from distroml.runtime.training.strategies.mesh.teams import Team
from distroml.runtime.training.strategies.sharding.sums import Sums
from distroml.runtime.training.strategies.sharding.transport import Delivery, Shipment
from distroml.spec import JobSpec


@dataclass
class _Term:
    """The gradient of one weight on one stage of one team."""

    total: Tensor | None = None
    shards: int = 0
    """How many are in the total."""
    of_shard: Tensor | None = None
    """The sum over the parts of the current shard."""


class GradientSums:
    """A ``GradientExchange`` whose backward passes have run before ``dist.backward`` is called.

    Args:
        summed: called once the owners have their sums, with the names of the parameters that had a gradient.
    """

    carries_notes = False
    in_step = False

    def __init__(
        self,
        spec: JobSpec,
        local: LocalStages,
        sums: Sums,
        summed: Callable[[frozenset[str]], None],
        probe: GradientProbe,
    ) -> None:
        self._local, self._sums, self._summed, self._probe = local, sums, summed, probe
        mesh = local.split.mesh
        is_exact = mesh.size == mesh.pipeline and spec.distributed.reduction != "fast"
        self._tied = {one for one in local.split.weights if is_exact and len(one.stages) > 1}
        """Weights whose gradients travel with each micro-batch."""
        self._terms: dict[tuple[int, int], dict[Weight, _Term]] = defaultdict(dict)
        """By team and stage."""
        self.waited_s = 0.0

    # --- micro-batches -----------------------------------------------------------------------------------------

    def is_awaited(self, stage: int) -> bool:
        """Whether an earlier stage needs gradients of this one's weights, so that they cannot be put off."""
        return any(stage in weight.stages[1:] for weight in self._tied)

    def earlier_users(self, stage: int) -> set[int]:
        """The stages to which this one passes gradients of tied weights."""
        pairs = (pair for weight in self._tied for pair in pairwise(weight.stages))
        return {earlier for earlier, later in pairs if later == stage}

    def add(
        self, team: Team, action: Action, leaves: Mapping[Weight, Tensor], *, ends_shard: bool
    ) -> None:
        """Take the gradients of the backward pass that ``action`` has completed."""
        terms = self._terms[team.number, action.stage]
        for weight, leaf in leaves.items():
            if weight.users(team, action.stage)[0] != self._local.group.rank:
                continue
            gradient = leaf.grad
            if gradient is not None and gradient.layout != torch.strided:
                raise DistroMLError(
                    f"The gradient of '{weight.name}' is sparse, so it cannot be sharded. Leave out sparse=True, or use the "
                    "strategy zero."
                )
            if weight in self._tied:
                gradient = self._pass_back(weight, team, action, gradient)
            term = terms.setdefault(weight, _Term())
            term.of_shard = _plus(term.of_shard, gradient)
            if ends_shard and term.of_shard is not None:
                rounded = term.of_shard.to(self._sums.wire_dtype(weight.name))
                wide = rounded.to(torch.promote_types(rounded.dtype, torch.float32))
                terms[weight] = _Term(_plus(term.total, wide), term.shards + 1)

    def _pass_back(
        self, weight: Weight, team: Team, action: Action, own: Tensor | None
    ) -> Tensor | None:
        """Add up the uses of a tied weight from the last to the first, as autograd does. Only the first stage gets a sum."""
        mail, at = self._local.mail, weight.stages.index(action.stage)
        subject = "tied", weight.name, action.micro_batch
        if at + 1 < len(weight.stages):
            source = team.ranks_of(weight.stages[at + 1])[0]
            own = _plus(mail.take((*subject, at), source), own)
        if at == 0:
            return own
        earlier = weight.stages[at - 1]
        due = self._local.split.last_turn(earlier, action.micro_batch)
        mail.hand_over((*subject, at - 1), own, team.ranks_of(earlier), due)
        return None

    # --- the exchange ------------------------------------------------------------------------------------------

    def backward(
        self,
        loss: Tensor | None,
        place: int,
        *,
        silent: bool,
        adding: bool,
        last: bool,
        notes: Tensor | None = None,
    ) -> None:
        if not last:
            return
        began_s = time.monotonic()
        used, sums = self._used(), self._sums
        with sums.counted(used):
            shipment = sums.transport.planned(self._plan, used)
            shipment.enqueue(self._read, lambda key: sums.target((key[1], key[0].name)))
        self._terms.clear()
        self._summed(used)
        mail, slices = self._local.mail, self._local.split.tensor_axis.watch
        self.waited_s += time.monotonic() - began_s + mail.waited_s + slices.waited_s
        mail.waited_s = slices.waited_s = 0.0

    def follow_the_model(self) -> None:
        """Each pass takes the gradients that it finds."""

    def close(self) -> None:
        self._terms.clear()

    def _used(self) -> frozenset[str]:
        """The parameters that have a gradient on any rank: an optimizer treats none and a zero differently."""
        here = set()
        for terms in self._terms.values():
            for weight, term in terms.items():
                if term.total is not None:
                    here.add(weight.name)
                    if term.shards < len(self._local.teams[0].readers):
                        term.total.add_(0.0)  # as the other shards' zeros would, to a -0.0
        names, transport = list(self._sums.pieces.cut), self._sums.transport
        # Of a GPU's gradients the ranks hear after the wait for it.
        is_poisoned = not transport.on_gpu and bool(self._probe.poison())
        own = torch.tensor([is_poisoned, *(name in here for name in names)])
        is_poisoned, *used = transport.all_gather(own).any(dim=0).tolist()
        self._probe.all_are_finite = not is_poisoned
        return frozenset(compress(names, used))

    def _sources(self, weight: Weight) -> list[tuple[Team, int]]:
        """Team and stage of each term of a weight's sum."""
        stages = weight.stages[:1] if weight in self._tied else weight.stages
        return [(team, stage) for team in self._local.teams for stage in stages]

    def _read(self, key: tuple[Weight, int], number: int) -> Tensor | None:
        weight, piece = key
        team, stage = self._sources(weight)[number]
        total = self._terms[team.number, stage].get(weight, _Term()).total
        return None if total is None else total[weight.index(piece)]

    def _plan(self, names: frozenset[str]) -> Shipment:
        sums, deliveries = self._sums, []
        for weight in (one for one in self._local.split.weights if one.name in names):
            sources = tuple(weight.users(*place)[0] for place in self._sources(weight))
            dtype = sums.wire_dtype(weight.name)
            deliveries += [
                Delivery(
                    (weight, piece), part.sizes, dtype, sources, sums.layout.holders[piece][:1]
                )
                for piece, part in weight.parts.items()
            ]
        return sums.transport.plan(deliveries)


def _plus(total: Tensor | None, more: Tensor | None) -> Tensor | None:
    if total is None or more is None:
        return more if total is None else total
    return total.add_(more)
