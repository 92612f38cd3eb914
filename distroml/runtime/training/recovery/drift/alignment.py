"""Makes all ranks' copies of a tensor bitwise identical again ("alignment"), when ranks round differently.

All holders of a tensor get the same gradient sums and apply the same update, but on different platforms their copies
drift apart through rounding. Every copy is equally valid. The ranks compare hashes, and where those differ, the copy of
the owner or of rank 0 replaces the others. An interrupted alignment therefore still leaves a valid state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from blake3 import blake3
from msgspec import Struct
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.model.layout.pieces import COMMON
from distroml.model.layout.versions import Move
from distroml.runtime.checkpoint.format.manifest import OPTIMIZER_PREFIX, VALUES_PREFIX
from distroml.runtime.training.loop.finiteness import trained_names
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.recovery.holdings import Held, held_in
from distroml.runtime.training.recovery.state_transfer import ROUND_BYTES
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.state.serialization import cache_names
from distroml.runtime.training.state.train_state import StateBlob, TrainState, param_groups_of
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

HASH_BYTES = 8
USER_PREFIX = f"{VALUES_PREFIX}values"
"""The name prefix of tensors in ``state.values``. They are not aligned, since ranks may keep private sums there."""
PLAIN_STATE = ("optimizer", "optimizers", "scheduler", "schedulers")
"""The keys of the non-tensor values in a serialized state that may be derived from weights."""
MAX_ROUNDING = 0.05
"""The largest relative difference between copies that rounding can explain."""


class Copy(Struct, frozen=True, array_like=True):
    """The hash and size of one rank's copy of a tensor."""

    digest: bytes
    size_bytes: int
    is_owner: bool
    is_trained: bool
    """Whether the tensor depends only on summed gradients, and so is equal on ranks that round identically."""


class Inventory(Struct, frozen=True, array_like=True):
    """The summary of its state that each rank sends at the start of an alignment."""

    copies: dict[str, Copy]
    """The rank's tensors, keyed by stored name, dtype and shape."""
    plain: dict[str, Any]
    """Rank 0's ``PLAIN_STATE``."""
    rates: list[float]


class Shipment(NamedTuple):
    """A planned transfer of one tensor from a source rank to the ranks whose copies differ."""

    key: str
    size_bytes: int
    source: int
    targets: list[int]
    holders: int


class Inspector(Protocol):
    """Looks for corrupt copies, which an alignment would spread or hide."""

    def before_alignment(self) -> None:
        """Called on all ranks before an alignment in which ranks that round identically must already agree."""

    def on_replacing(self, shipment: Shipment, own: Held, theirs: Tensor) -> None: ...

    def after_alignment(self) -> None: ...


class Aligned(NamedTuple):
    """The outcome of an alignment on one rank."""

    state: TrainState
    warning: str = ""


def align(
    strategy: Strategy,
    state: TrainState,
    roundings: Sequence[str] = (),
    inspectors: Sequence[Inspector] = (),
) -> Aligned:
    """Make all ranks' copies of the state bitwise identical. All ranks call this together, between steps.

    Args:
        roundings: each rank's ``Platform.rounding``, if the copies were equal earlier in this generation. If ranks that
            round identically differ now, something else is wrong. Nothing is changed then, so that the final digests
            reveal it.

    Raises:
        CollectiveBroken: a rank was lost.
        DistroMLError: the ranks have different learning rates.
    """
    group = strategy.rank_context.group
    strategy.before_saving(state)
    common = strategy.serialize_state(state)
    tensors, copies = _holdings(strategy, state, common)
    plain = {name: common.values[name] for name in PLAIN_STATE if name in common.values}
    own_inventory = Inventory(copies, plain if group.rank == 0 else {}, _rates(state))
    inventories = gather_values(group, own_inventory, Inventory)
    _check_rates([inventory.rates for inventory in inventories])
    held = [inventory.copies for inventory in inventories]
    if difference := unexplained(held, roundings):
        return Aligned(state, difference if group.rank == 0 else "")
    warning = ""
    for batch in _batches(shipments(held)):
        moves = [
            Move(at, shipment.source, to)
            for at, shipment in enumerate(batch)
            for to in shipment.targets
        ]
        own = {
            at: StateBlob({"": tensors[shipment.key][0].tensor}, {})
            for at, shipment in enumerate(batch)
            if shipment.source == group.rank
        }
        for at, blob in send_pieces(group, moves, own).items():
            key, replacement = batch[at].key, blob.tensors[""]
            if copies[key].is_trained and not warning:
                warning = _beyond_rounding(batch[at], tensors[key][0].tensor, replacement)
            for inspector in inspectors:
                inspector.on_replacing(batch[at], tensors[key][0], replacement)
            for entry in tensors[key]:
                entry.tensor.detach().copy_(replacement)
    if plain != inventories[0].plain or not _is_live(common, strategy.serialize_state(state)):
        values = state.values
        state = strategy.restore_state(
            state, StateBlob(common.tensors, common.values | inventories[0].plain)
        )
        state.values = values
    return Aligned(state, warning)


def shipments(held: Sequence[Mapping[str, Copy]]) -> list[Shipment]:
    """Plan the transfers that make all copies equal, where ``held[r]`` describes the tensors of rank ``r``."""
    holders: dict[str, list[int]] = defaultdict(list)
    for rank, copies in enumerate(held):
        for key in copies:
            holders[key].append(rank)
    planned = []
    for key, ranks in holders.items():
        source = next((rank for rank in ranks if held[rank][key].is_owner), ranks[0])
        right = held[source][key]
        if targets := [rank for rank in ranks if held[rank][key].digest != right.digest]:
            planned.append(Shipment(key, right.size_bytes, source, targets, len(ranks)))
    return planned


def unexplained(held: Sequence[Mapping[str, Copy]], roundings: Sequence[str]) -> str:
    """Describe the first trained tensor that differs between ranks that round identically, or return an empty string."""
    first: dict[tuple[str, str], int] = {}
    for rank, rounding in enumerate(roundings):
        for key, copy in held[rank].items():
            other = first.setdefault((rounding, key), rank)
            if copy.is_trained and held[other][key].digest != copy.digest:
                return (
                    f"Ranks {other} and {rank} round identically but differ in {key}. The job will fail after its last step: "
                    "train_step must make the same update on all workers, or one of their hosts is faulty."
                )
    return ""


def _holdings(
    strategy: Strategy, state: TrainState, common: StateBlob
) -> tuple[dict[str, list[Held]], dict[str, Copy]]:
    """Return this rank's tensors and their hashes by key. Local pieces that share a key are made equal."""
    rank_context, trained = strategy.rank_context, trained_names(state)
    owned = rank_context.layout.owned_by(rank_context.group.rank)
    tensors: dict[str, list[Held]] = defaultdict(list)
    copies: dict[str, Copy] = {}
    blobs = {COMMON: common, **strategy.give(state)}
    caches = cache_names(state)
    for entry in sorted(held_in(blobs, USER_PREFIX), key=lambda entry: entry.piece not in owned):
        name, tensor = entry.whole_name, entry.tensor
        if name in caches:
            continue
        key = f"'{entry.name}' ({tensor.dtype}{list(tensor.shape)})"
        digest = blake3(tensor_view(tensor)).digest(HASH_BYTES)
        is_trained = name in trained or name.startswith(OPTIMIZER_PREFIX)
        first = copies.setdefault(
            key, Copy(digest, tensor.nbytes, entry.piece in owned, is_trained)
        )
        if first.digest != digest:  # the pieces came from ranks that round differently
            tensor.detach().copy_(tensors[key][0].tensor)
        tensors[key].append(entry)
    return tensors, copies


def _batches(due: Sequence[Shipment]) -> Iterator[list[Shipment]]:
    """Group shipments into batches of at most ``ROUND_BYTES``, or of one larger tensor, to bound memory."""
    batch: list[Shipment] = []
    size_bytes = 0
    for shipment in due:
        if batch and size_bytes + shipment.size_bytes > ROUND_BYTES:
            yield batch
            batch, size_bytes = [], 0
        batch.append(shipment)
        size_bytes += shipment.size_bytes
    if batch:
        yield batch


def _is_live(blob: StateBlob, again: StateBlob) -> bool:
    """Return whether two serializations share memory, which shows that ``serialize_state`` made no copies."""
    return all(
        name in again.tensors and again.tensors[name].data_ptr() == tensor.data_ptr()
        for name, tensor in blob.tensors.items()
        if not name.startswith(USER_PREFIX)
    )


def _beyond_rounding(shipment: Shipment, own: Tensor, replacement: Tensor) -> str:
    """Return a warning if two copies of a weight differ by more than rounding explains, or an empty string."""
    if shipment.key.startswith(f"'{OPTIMIZER_PREFIX}") or not own.is_floating_point():
        return ""
    replacement = replacement.float()
    share = float(torch.dist(own.detach().cpu().float(), replacement) / replacement.norm())
    if not share > MAX_ROUNDING:
        return ""
    return (
        f"This rank's {shipment.key} differed from that of rank {shipment.source} by {share:.0%}, which is more than rounding explains. "
        "Check that train_step makes the same update on all workers."
    )


def _rates(state: TrainState) -> list[float]:
    rates = (group.get("lr") for group in param_groups_of(state))
    return [float(rate) for rate in rates if isinstance(rate, int | float | Tensor)]


def _check_rates(by_rank: Sequence[Sequence[float]]) -> None:
    """Raise ``DistroMLError`` if the ranks' learning rates differ by more than rounding explains.

    This replaces the exact comparison that ranks with identical rounding make in each step.
    """
    for rank, rates in enumerate(by_rank):
        for own, first in zip(rates, by_rank[0], strict=False):
            if abs(own - first) > MAX_ROUNDING * abs(first):
                raise DistroMLError(
                    f"The learning rate is {own:g} on rank {rank} and {first:g} on rank 0. Set it from values that all workers share, "
                    "such as dist.step or a metric of evaluate, not from a worker's own loss."
                )
