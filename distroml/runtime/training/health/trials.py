"""Runs **trials**: passes over a step in which ranks compute each other's shards, without an update.

The ranks swap batches and seeds, and exchange gradients as usual. That changes the order of summation, so the sums are
discarded.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from itertools import chain
from typing import Any

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.model.layout.versions import Move
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.stopwatch import Clock
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.failures import described
from distroml.runtime.training.health.repeats.permission import (
    effects_of,
    first_reason,
    log_pinned_shards,
)
from distroml.runtime.training.health.shard_results import Recorder, ShardResult
from distroml.runtime.training.recovery.state_transfer import allocate, pack
from distroml.runtime.training.recovery.transfer import gather_if_short, gather_short, send_pieces
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.structures import flatten, unflatten
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.step.attempt import StepHalfDone
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import AttemptObserver, StepRepeated

ALIGNMENT_BYTES = 64
MIN_ROOM_BYTES, MAX_ROOM_BYTES, GATHERED_BYTES = 64, 32 * 1024, 256 * 1024
"""Size limits for batches that are small enough to send to all ranks in a single exchange."""


def places_elsewhere(nodes: Sequence[str], kinds: Sequence[Hashable], turn: int = 1) -> list[int]:
    """Map each shard to the position of another shard of the same kind, on another node if possible.

    Args:
        nodes: the node of each shard.
        kinds: the kind of each shard, such as its rank's platform.
        turn: the number of nodes to rotate by. With 0, no shard moves.
    """
    by_kind: dict[Hashable, list[int]] = defaultdict(list)
    for shard in sorted(range(len(nodes)), key=nodes.__getitem__):
        by_kind[kinds[shard]].append(shard)
    places = list(range(len(nodes)))
    for shards in by_kind.values():
        most = max(Counter(nodes[shard] for shard in shards).values())
        shift = turn * (most if most < len(shards) else 1)
        for at, shard in enumerate(shards):
            places[shard] = shards[(at + shift) % len(shards)]
    return places


def places_in(context: CheckContext, turn: int = 1) -> list[int]:
    """Return the position at which a trial computes each shard, among ranks of the same platform.

    If teams of ranks compute together, a shard takes the same position in another team. It stays if no other team has
    the same platforms.
    """
    shards, nodes = context.dist.shards, context.strategy.rank_context.layout.nodes
    teams = context.strategy.teams or [[shard] for shard in range(shards.count)]
    ranks = [list(map(shards.owner_of, team)) for team in teams]
    # Compare whole platforms, since the rounding probe tries only a few kernels.
    platforms: Sequence[Hashable] = context.platforms or [None] * shards.world_size
    others = places_elsewhere(
        [" ".join(nodes[rank] for rank in team) for team in ranks],
        [tuple(platforms[rank] for rank in team) for team in ranks],
        turn,
    )
    moves = (
        zip(team, teams[other], strict=True) for team, other in zip(teams, others, strict=True)
    )
    return [place for _, place in sorted(chain.from_iterable(moves))]


def trial(
    context: CheckContext,
    shards: Sequence[LocalBatch],
    places: Sequence[int],
    clock: Clock = time.perf_counter,
) -> list[ShardResult]:
    """Compute the next step with shard ``s`` at the position ``places[s]``, and leave the state unchanged.

    All ranks call this from ``StepObserver.before_step``. If a batch cannot be sent, each rank computes its own shards.

    Returns:
        The shards' results. The list is empty on all ranks if the user's code raised an error, or had side effects that
            the job does not allow.
    """
    context.backups.plan(shards)
    effects, health = effects_of(context), context.strategy.spec.health
    if effects is None:
        return _weighted_trial(context, shards, places, clock)
    is_asked_for = health.audit_every_n_steps or health.slow_ranks in ("move", "report")
    seen = effects.seen
    with nullcontext() if is_asked_for else effects.undone(context):
        results = _weighted_trial(context, shards, places, clock)
    if reason := first_reason(context, effects.failure or effects.seen.removeprefix(seen)):
        log_pinned_shards(context, reason)
        return []
    return results


def _weighted_trial(
    context: CheckContext, shards: Sequence[LocalBatch], places: Sequence[int], clock: Clock
) -> list[ShardResult]:
    count_units, weightings = context.step_context.count_units, context.step_context.weightings
    if count_units or not places[0]:
        return _trial(context, shards, places, clock)
    # In a run's first step, the shard at position 0 sets the reference count by which all losses are weighted.
    if not weightings.of_this_step():
        _trial(context, shards, range(len(places)), clock)
    count_units[:] = weightings.of_this_step()
    try:
        return _trial(context, shards, places, clock)
    finally:
        count_units.clear()


def _trial(
    context: CheckContext, shards: Sequence[LocalBatch], places: Sequence[int], clock: Clock
) -> list[ShardResult]:
    swapped, effects = swapped_batches(context, shards, places), effects_of(context)
    recorder = Recorder(context, clock)
    try:
        return _withdrawn_pass(context, swapped, recorder)
    except (CollectiveBroken, StepHalfDone):
        raise
    except Exception as error:
        may_have_exchanged = recorder.has_seen_backward or not context.strategy.keeps_whole_model
        if effects is None or may_have_exchanged:
            raise
        effects.failure = f"computing another worker's batch raised {described(error)}"
    context.runner.discard()
    if context.group.world_size == 1:
        return []
    # The others wait for this rank's gradients, so it gives them those of its own shards.
    return _withdrawn_pass(context, shards, Recorder(context, clock))


def _withdrawn_pass(
    context: CheckContext, shards: Sequence[LocalBatch], recorder: Recorder
) -> list[ShardResult]:
    withdrawal = _Withdrawal(recorder)
    observers = context.backups, recorder, withdrawal
    try:
        with closing(recorder):
            context.runner.try_once(context.run.state, shards, observers, is_trial=True)
    except StepRepeated:
        context.runner.discard()
    return withdrawal.results


class _Withdrawal(AttemptObserver):
    """Collects the results of a trial, and raises ``StepRepeated`` to prevent its update."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.results: list[ShardResult] = []

    def before_update(self, totals: StepTotals) -> None:
        self.results += self._recorder.results(totals)
        raise StepRepeated


def swapped_batches(
    context: CheckContext, shards: Sequence[LocalBatch], places: Sequence[int]
) -> Sequence[LocalBatch]:
    """Exchange batches between the ranks, and return those that this rank computes in a trial.

    They are copies, because ``train_step`` may change them in place. If any batch cannot be sent, ``shards`` is
    returned.
    """
    dist, owner_of = context.dist, context.dist.shards.owner_of
    own: dict[int, StateBlob] = {}
    with suppress(DistroMLError):
        own = {shard: _packed(batch) for shard, batch in zip(dist.shards.mine, shards, strict=True)}
    wanted = [places.index(place) for place in dist.shards.mine]
    # A step with small batches is short, and each further exchange would cost as much as the trial.
    room_bytes = max(MIN_ROOM_BYTES, min(MAX_ROOM_BYTES, GATHERED_BYTES // dist.world_size))
    is_small = (
        sum(tensor.nbytes for blob in own.values() for tensor in blob.tensors.values()) < room_bytes
    )
    encoded = {shard: _as_bytes(blob) for shard, blob in own.items()} if is_small else {}
    gathered = gather_if_short(context.group, encoded, dict[int, list[bytes]], room_bytes)
    if gathered is not None and all(gathered):
        here = {shard: _from_bytes(*gathered[owner_of(shard)][shard]) for shard in wanted}
    elif all(gather_short(context.group, bool(own), bool)):
        moves = (
            Move(shard, owner_of(shard), owner_of(place)) for shard, place in enumerate(places)
        )
        here = own | send_pieces(
            context.group, [move for move in moves if move.source != move.target], own
        )
    else:
        return shards
    return [_unpacked(here[shard], shard, shards[0]) for shard in wanted]


def _as_bytes(blob: StateBlob) -> list[bytes]:
    packed = pack(blob, 0)
    return [packed.header, *(bytes(tensor_view(tensor)) for tensor in packed.tensors)]


def _from_bytes(header: bytes, *contents: bytes) -> StateBlob:
    landing = allocate(header)
    for tensor, content in zip(landing.tensors, contents, strict=True):
        flat_bytes(tensor).numpy().data[:] = content
    return landing.arrived.blob


def _packed(shard: LocalBatch) -> StateBlob:
    """Serialize a batch, or raise ``DistroMLError`` if it would not arrive unchanged."""
    structure, tensors = flatten(shard.batch)
    try:
        is_whole = _is_alike(shard.batch, unflatten(structure, tensors))
    except Exception:  # from the constructor of a container of the user's
        is_whole = False
    if not is_whole:
        raise DistroMLError("A batch has more than its items.")
    forms = {name: _form_of(tensor) for name, tensor in tensors.items()}
    values = {"structure": structure, "samples": shard.samples, "forms": forms}
    return StateBlob({name: tensor.detach() for name, tensor in tensors.items()}, values)


def _is_alike(value: Any, copy: Any) -> bool:
    """Return whether ``copy`` has the types, keys and attributes of ``value``, ignoring the values."""
    if type(value) is not type(copy):
        return False
    if isinstance(value, Tensor):
        return type(value) is Tensor and not vars(value) and value.is_leaf
    if hasattr(value, "__dict__") and not _is_alike(vars(value), vars(copy)):
        return False
    if isinstance(value, dict):
        return value.keys() == copy.keys() and all(
            _is_alike(value[key], copy[key]) for key in value
        )
    return not isinstance(value, list | tuple) or all(map(_is_alike, value, copy))


def _unpacked(blob: StateBlob, shard: int, like: LocalBatch) -> LocalBatch:
    forms = blob.values["forms"]
    tensors = {name: _in_form(tensor, *forms[name]) for name, tensor in blob.tensors.items()}
    batch = unflatten(blob.values["structure"], tensors)
    return replace(like, batch=batch, samples=blob.values["samples"], shard=shard)


def _form_of(tensor: Tensor) -> tuple[tuple[int, ...], int, bool]:
    """Return a tensor's strides, alignment and ``requires_grad``, which select kernels and so affect rounding."""
    offset = tensor.data_ptr() % ALIGNMENT_BYTES // tensor.element_size()
    return tensor.stride(), offset, tensor.requires_grad


def _in_form(values: Tensor, strides: Sequence[int], offset: int, requires_grad: bool) -> Tensor:
    """Return a copy of ``values`` with the layout that ``_form_of`` has described."""
    span = 1 + sum(
        max(0, size - 1) * step for size, step in zip(values.shape, strides, strict=True)
    )
    copy = values.new_empty(offset + span).as_strided(values.shape, strides, offset)
    once = tuple(slice(None if step else 1) for step in strides)
    copy[once].copy_(values[once])
    return copy.detach().requires_grad_(requires_grad)
