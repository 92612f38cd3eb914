"""Sums a mesh's gradients in an order that depends only on the mesh.

The order is the micro-batches of a logical shard, then the shards of a team (one copy of the model), then the teams.
With one team this matches ``data_parallel``, provided that the uses of a tied weight are summed first. Its gradient is
therefore sent to its first stage with each micro-batch. Otherwise each stage accumulates its own sum, which is sent
once.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import compress, pairwise

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction_thread import ReductionThread
from distroml.runtime.training.strategies.mesh.early_sums import Bucket, EarlySums, buckets_of
from distroml.runtime.training.strategies.mesh.local_stages import LocalStages
from distroml.runtime.training.strategies.mesh.pipeline.schedules import Action
from distroml.runtime.training.strategies.mesh.split_model import Weight
from distroml.runtime.training.strategies.mesh.teams import Team
from distroml.runtime.training.strategies.sharding.sums import Sums
from distroml.runtime.training.strategies.sharding.transport import Delivery, Read, Shipment
from distroml.spec import JobSpec


@dataclass
class _Term:
    """The gradient of one weight on one stage of one team."""

    total: Tensor | None = None
    shards: int = 0
    """The number of logical shards summed in ``total``."""
    of_shard: Tensor | None = None
    """The sum over the parts of the current shard."""


class GradientSums:
    """A ``GradientExchange`` whose backward passes have run before ``dist.backward`` is called.

    Args:
        summed: called once the owners have their sums; see ``ShardedStrategy.gradients_summed``.
    """

    carries_notes = False
    in_step = False

    def __init__(
        self,
        spec: JobSpec,
        local: LocalStages,
        sums: Sums,
        summed: Callable[..., None],
        probe: GradientProbe,
    ) -> None:
        self._local, self._sums, self._summed, self._probe = local, sums, summed, probe
        mesh = local.split.mesh
        is_exact = mesh.size == mesh.pipeline and spec.distributed.reduction != "fast"
        self._tied = {
            weight for weight in local.split.weights if is_exact and len(weight.stages) > 1
        }
        """Weights whose gradients travel with each micro-batch."""
        self._terms: dict[tuple[int, int], dict[Weight, _Term]] = defaultdict(dict)
        """This rank's accumulated gradients, by team and stage."""
        self._expected: frozenset[str] = frozenset()
        """The parameters that had gradients in the step before."""
        self._buckets: list[Bucket] | None = None
        """The early buckets for ``_expected``, planned once two consecutive steps have used the same parameters."""
        self._early: EarlySums | None = None
        self._thread: ReductionThread | None = None
        self.waited_s = 0.0

    # --- micro-batches -----------------------------------------------------------------------------------------

    def is_awaited(self, stage: int) -> bool:
        """Return whether an earlier stage needs this stage's weight gradients, so that they cannot be deferred."""
        return any(stage in weight.stages[1:] for weight in self._tied)

    def earlier_users(self, stage: int) -> set[int]:
        """Return the stages to which ``stage`` passes the gradients of tied weights."""
        pairs = (pair for weight in self._tied for pair in pairwise(weight.stages))
        return {earlier for earlier, later in pairs if later == stage}

    def add(
        self, team: Team, action: Action, leaves: Mapping[Weight, Tensor], *, ends_shard: bool
    ) -> None:
        """Accumulate the gradients of the backward pass that ``action`` has completed."""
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
        """Sum a tied weight's gradients from its last stage to its first, as autograd does.

        Return the sum on the first stage, and None on the others.
        """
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

    # --- sums that overlap the last backward pass --------------------------------------------------------------

    @property
    def starts_early(self) -> bool:
        """Whether this step's sums begin within its passes. It is the same on all ranks."""
        return bool(self._buckets)

    def start(self, unfinished: Mapping[Weight, Tensor]) -> None:
        """Start the buckets that need none of the ``unfinished`` gradients. All other gradients must have been added."""
        if self._buckets:
            if self._thread is None and not self._sums.transport.on_gpu:
                self._thread = ReductionThread(lambda: None)
            if self._early is None:
                self._early = EarlySums(self._buckets, self._sums, self._reader, self._thread)
            self._early.start(unfinished)

    @contextmanager
    def starting(
        self,
        team: Team,
        action: Action,
        leaves: dict[Weight, Tensor],
        note: Callable[[Weight, Tensor], None],
    ) -> Iterator[None]:
        """Start summing gradients as they become ready during the enclosed pass, this rank's last backward pass.

        Each gradient that is taken early is passed to ``note`` and ``add``, and its weight is removed from ``leaves``.
        """
        unfinished = {
            weight: leaf for weight, leaf in leaves.items() if weight.name in self._expected
        }

        def take(weight: Weight, leaf: Tensor) -> None:
            note(weight, leaf)
            self.add(team, action, {weight: leaves.pop(weight)}, ends_shard=True)
            leaf.grad = None  # its memory goes to the sums
            del unfinished[weight]
            self.start(unfinished)

        with ExitStack() as hooks:
            for weight, leaf in unfinished.items():
                if leaf.requires_grad and weight not in self._tied:
                    hooks.enter_context(
                        leaf.register_post_accumulate_grad_hook(partial(take, weight))
                    )
            self.start(unfinished)
            yield

    def wait(self) -> None:
        """Wait for the sums that were started, before anything else uses the transport."""
        if self._early is not None:
            began_s = time.monotonic()
            self._early.wait()
            self.waited_s += time.monotonic() - began_s

    def _take_early_sums(self, used: frozenset[str]) -> bool:
        """Assign the early sums as gradients if they cover exactly the ``used`` parameters, and return whether they
        did.
        """
        early, self._early = self._early, None
        if early is None:
            return False
        if used != self._expected:
            early.discard()
            return False
        early.assign()
        return True

    def _expect(self, used: frozenset[str]) -> None:
        if used != self._expected:
            self._expected, self._buckets = used, None
        elif self._buckets is None:
            self._buckets = [
                Bucket(names, self._plan(names), self._sums.plan_copies(names))
                for names in self._early_groups(used)
            ]

    def _early_groups(self, used: frozenset[str]) -> list[frozenset[str]]:
        transport, split = self._sums.transport, self._local.split
        # Sums in shared memory compete with the computation for CPUs. NCCL would queue them with the exchanges between
        # tensor slices.
        can_overlap = split.mesh.tensor == 1 if transport.on_gpu else transport.uses_sockets
        if not can_overlap:
            return []
        groups = buckets_of(split, used, on_gpu=transport.on_gpu)
        return groups if len(groups) > 1 else []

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
        if not (is_done := self._take_early_sums(used)):
            with sums.counted(used):
                shipment = sums.transport.planned(self._plan, used)
                shipment.enqueue(self._reader(used), lambda key: sums.target((key[1], key[0].name)))
        self._terms.clear()
        self._summed(used, on_buddies=is_done)
        self._expect(used)
        mail, slices = self._local.mail, self._local.split.tensor_axis.watch
        self.waited_s += time.monotonic() - began_s + mail.waited_s + slices.waited_s
        mail.waited_s = slices.waited_s = 0.0

    def follow_the_model(self) -> None:
        """Do nothing, since each pass collects whichever gradients exist."""

    def close(self) -> None:
        self._terms.clear()
        if self._thread is not None:
            self._thread.end()
        self._early = self._thread = None

    def _used(self) -> frozenset[str]:
        """Return the parameters with a gradient on any rank, since optimizers treat None and zero differently."""
        here = {
            weight.name
            for terms in self._terms.values()
            for weight, term in terms.items()
            if term.total is not None
        }
        names, transport = list(self._sums.pieces.cut), self._sums.transport
        # On a GPU, the ranks exchange this flag later, after they have waited for the device.
        is_poisoned = not transport.on_gpu and bool(self._probe.poison())
        own = torch.tensor([is_poisoned, *(name in here for name in names)])
        is_poisoned, *used = transport.all_gather(own).any(dim=0).tolist()
        self._probe.all_are_finite = not is_poisoned
        return frozenset(compress(names, used))

    def _sources(self, weight: Weight) -> list[tuple[Team, int]]:
        """Return the team and stage of each term in a weight's gradient sum."""
        stages = weight.stages[:1] if weight in self._tied else weight.stages
        return [(team, stage) for team in self._local.teams for stage in stages]

    def _reader(self, names: frozenset[str]) -> Read:
        """Finalize this rank's accumulated gradients of the parameters ``names``, and return a function that reads
        them.
        """
        for terms in self._terms.values():
            for weight, term in terms.items():
                is_short = term.shards < len(self._local.teams[0].readers)
                if is_short and term.total is not None and weight.name in names:
                    term.total.add_(0.0)  # turns -0.0 into 0.0, as the missing shards' zeros would
        return self._read

    def _read(self, key: tuple[Weight, int], number: int) -> Tensor | None:
        weight, piece = key
        team, stage = self._sources(weight)[number]
        total = self._terms.get((team.number, stage), {}).get(weight, _Term()).total
        return None if total is None else total[weight.index(piece)]

    def _plan(self, names: frozenset[str]) -> Shipment:
        sums, deliveries = self._sums, []
        for weight in (weight for weight in self._local.split.weights if weight.name in names):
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
