"""Merges the values that forward passes change, such as running statistics, counts and maxima.

The aim is the same result on all ranks, as if the batch had not been split. Each logical shard starts from the values
at the start of the step. The shards' results are then merged in shard order, each value by its rule (see
``state.changes``). An interrupted step restores the starting values.

Rules inspect the values, so merging happens on the host. Values on an accelerator are packed there and copied in one
transfer. They must not be read until the step's ``Readback`` has waited.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import IntFlag, auto
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback, clones, on_device, on_host
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.merging.first_changes import FirstChanges
from distroml.runtime.training.state.changes.merging.second_round import SecondRound, merge_reshaped
from distroml.runtime.training.state.changes.merging.tables import is_table
from distroml.runtime.training.state.changes.place import form_of
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule, is_unchanged, shares_of
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.state.modules.rope import separate_frequencies
from distroml.runtime.training.step.undo.caches import CacheSnapshot
from distroml.runtime.training.torch_compat import buffer_table

_NO_STATUS = torch.empty(0, dtype=torch.uint8, device="cpu")


class _Status(IntFlag):
    """The flags in the byte that follows a shard's packed values.

    One more byte per attribute indicates whether the shard keeps a private value for that attribute.
    """

    HAS_EXCHANGED = auto()
    NEEDS_SECOND_ROUND = auto()


@dataclass(frozen=True)
class Peers:
    """The ranks that merge their values in each step."""

    group: RankGroup
    shards: LogicalShards
    collectives: Callable[[], int]
    """A callback that returns how many collectives the user's steps have called so far."""

    def gather(self, messages: list[bytes]) -> list[bytes]:
        """Send a message for each of this rank's shards, and return those of all shards in order."""
        messages = messages + [b""] * (self.shards.most - len(messages))
        sizes = self.group.all_gather(
            torch.tensor([len(message) for message in messages])
        ).flatten()
        width = int(sizes.max())
        padded = bytearray().join(message.ljust(width) for message in messages)
        rows = self.group.all_gather(torch.frombuffer(padded, dtype=torch.uint8)).view(-1, width)
        return [bytes(rows[at, : sizes[at]].numpy()) for at in self.shards.padded_rows]


class RunningStatistics:
    """Saves, restores and merges the buffers of a model during a step.

    Non-persistent buffers are included only if they are small and keep their shape. Others are treated as caches. A
    shard without samples has no weight. State from ``get_extra_state`` is saved and restored, but not exchanged.

    Args:
        modules: all modules of a model by name, including nested ones.
        places: the tracked attributes and the merge rules. If None, all buffers are merged like those of BatchNorm.
        readback: the step's readback. If None, each call waits for the device.
        peers: the ranks that take part in a step. If None, all values are packed, however large.
    """

    def __init__(
        self,
        modules: Mapping[str, nn.Module],
        places: Places | None = None,
        readback: Readback | None = None,
        peers: Peers | None = None,
    ) -> None:
        self._places, self._readback = places, readback or Readback()
        self._has_status = places is not None and arithmetic_flags.merges_only_certain_state()
        self._is_split = places is not None and places.splits_batches
        self._has_second_round = self._has_status and peers is not None
        if places is not None and self._has_second_round:
            places.reset_late_buffers()
        self._second = SecondRound(peers.gather if peers and peers.shards.count > 1 else None)
        self._collectives = peers.collectives if peers else int
        self._collectives_before = 0
        self._first_changes = FirstChanges(places) if places and peers else None
        self._follow(modules)
        self._remembered = self._shared
        self._all_before: list[Shared] | None = None
        """The value of ``_all`` before this step's merge changed the shape or type of a buffer."""
        self._forms_before: list[tuple[Shared, Any]] = []
        """Values from the start of the step, to restore if their shape or type changes."""
        self._before: list[Tensor] = []
        """The values of ``_remembered`` when the step began, each on the device that has it."""
        self._extra_before: list[tuple[nn.Module, Any]] = []
        self._host_before: dict[str, Tensor] = {}
        """Host copies of the starting values that merging needs, by path."""
        self._starts: dict[str, Tensor] = {}
        """The values from which each part starts, by path."""
        self._parts: list[tuple[dict[str, Tensor], int]] = []
        """The results and sample counts of the current shard's parts, for values that are reset per part.

        Earlier parts are merged into a single entry.
        """
        self._caches = CacheSnapshot()
        self._samples = 1
        self._packed_rows: Sequence[Tensor] = ()

    def follow(self, modules: Mapping[str, nn.Module]) -> None:
        """Use the buffers that ``modules`` have now, if they have changed."""
        if modules is not self._modules or _counts(modules) != self._counts:
            self._readback.wait()  # pending callbacks refer to the old layout
            self._follow(modules)
            self._second.follow(self._tables)

    def _follow(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules, self._counts = modules, _counts(modules)
        self._extra = [module for module in modules.values() if _has_extra_state(module)]
        separate_frequencies(modules.values())
        self._lay_out(list(shared_of(modules, self._places, for_layout=True)))

    def _lay_out(self, entries: list[Shared]) -> None:
        """Classify the values, and compute the layout of their packed bytes."""
        self._all = entries
        self._tables = [entry for entry in entries if self._has_second_round and is_table(entry)]
        packed = [entry for entry in entries if not (self._has_second_round and is_table(entry))]
        # widest first, so that each lies at a multiple of its own size among the packed bytes
        self._shared = sorted(packed, key=lambda entry: -entry.form.dtype.itemsize)
        self._reset_per_part = [entry for entry in self._shared if not entry.rule.goes_on]
        self._attributes = [entry for entry in entries if not entry.place.is_buffer]
        self._not_caches = [entry for entry in entries if not entry.may_be_cache]
        self._value_bytes = sum(entry.nbytes for entry in self._shared)
        status_bytes = 1 + len(self._attributes) if self._has_status and entries else 0
        self.size_bytes = self._value_bytes + status_bytes
        """Packed size of one shard's statistics."""

    def observing(self) -> AbstractContextManager[object]:
        """Return a context for the user's step, within which writes to a few rows of a large table stay cheap."""
        return self._second.observing()

    @property
    def restorable(self) -> set[tuple[int, str]]:
        """The values that ``restore`` is guaranteed to restore, as pairs of owner id and name."""
        places = (entry.place for entry in self._all if not entry.is_excluded)
        return {place.key for place in places if not place.is_checked}

    @property
    def needs_start(self) -> bool:
        """Whether ``combine`` depends on the values from which the shards started."""
        return any(entry.rule.needs_start or entry.place.problem for entry in self._shared)

    def remember(self) -> None:
        """Save the values at the start of a step."""
        self._second.follow(self._tables)
        self._second.begin_step()
        self._collectives_before = self._collectives()
        self._remembered, self._parts, self._all_before = self._shared, [], None
        self._caches = CacheSnapshot(self._places.buffer_caches if self._places else (), self._all)
        self._forms_before = [
            (entry, _in_present_form(entry))
            for entry in self._not_caches
            if entry.rule is not Rule.RUNNING and not entry.is_own
        ]
        self._before = clones([entry.row() for entry in self._shared])
        self._extra_before = [
            (module, copy.deepcopy(module.get_extra_state())) for module in self._extra
        ]
        pairs = zip(self._shared, self._before, strict=True)
        needed = {
            entry.path: row
            for entry, row in pairs
            if _has_start(entry) or entry.rule is Rule.UNKNOWN
        }
        self._host_before = dict(
            zip(needed, self._readback.request([*needed.values()]), strict=True)
        )
        self._starts = {
            entry.path: self._host_before[entry.path] for entry in self._shared if _has_start(entry)
        }

    def start_from(self, packed: Tensor) -> None:
        """Use ``packed`` as the values from which the shards started."""
        self._starts, at = {}, 0
        for entry in self._shared:
            if _has_start(entry):
                self._starts[entry.path] = (
                    packed[at : at + entry.nbytes].clone().view(entry.form.dtype)
                )
            at += entry.nbytes

    def restore(self) -> None:
        """Restore the values from the start of the step."""
        for module, extra in self._extra_before:
            module.set_extra_state(copy.deepcopy(extra))
        if self._all_before is not None:
            self._lay_out(self._all_before)
        for entry, value in self._forms_before:
            if entry.is_reshaped and not entry.is_own:
                entry.place.table[entry.place.name] = _copy_of(value)
        unrestored = self._caches.restore()
        self._second.restore()
        for entry, row in zip(self._remembered, self._before, strict=False):
            if entry.place not in unrestored:
                entry.put(row)

    def put(self, packed: Tensor) -> None:
        """Write values that ``pack`` has packed into the model."""
        parts = packed[: self._value_bytes].split([entry.nbytes for entry in self._shared])
        pairs = zip(self._shared, parts, strict=True)
        _put(
            [
                (entry, part.clone().view(entry.form.dtype))
                for entry, part in pairs
                if not entry.is_local_cache
            ]
        )

    def begin_part(self, samples: int, *, adding: bool) -> None:
        """Prepare for a micro-batch, resetting the values that do not carry over between micro-batches.

        Args:
            adding: whether an earlier part of this shard has been computed.
        """
        self._samples = samples
        self._second.begin_part(samples, adding=adding)
        if not adding:
            self._readback.then(self._forget_parts)
            return
        if self._reset_per_part:
            self._readback.then(self._join_parts)
            before = {
                entry.path: row for entry, row in zip(self._remembered, self._before, strict=True)
            }
            for entry in self._reset_per_part:
                entry.put(
                    before[entry.path] if entry.path in before else torch.zeros_like(entry.row())
                )

    def _forget_parts(self) -> None:
        self._parts = []

    def _join_parts(self) -> None:
        self._parts = [(self._of_parts(), sum(count for _, count in self._parts))]

    def end_part(self) -> None:
        """Capture the values after a micro-batch's forward pass, before the backward pass can recompute any of it."""
        if self._first_changes is not None:
            self._first_changes.report()
        if self._has_second_round and self._is_split:
            self._second.end_part([entry for entry in self._reshaped() if entry.place.is_buffer])
        if self._reset_per_part:
            rows = self._readback.request(clones([entry.row() for entry in self._reset_per_part]))
            part = (
                {entry.path: row for entry, row in zip(self._reset_per_part, rows, strict=True)},
                self._samples,
            )
            self._readback.then(lambda: self._parts.append(part))

    def end_alone(self) -> None:
        """Write the merged results of all parts into the model, in a job with a single shard."""
        parts, self._parts = self._of_parts() if len(self._parts) > 1 else {}, []
        _put([(entry, parts[entry.path]) for entry in self._reset_per_part if parts])
        if not self._is_split:
            return
        self._second.end_alone()
        for entry, row in zip(self._shared, self._packed_rows, strict=False):
            if entry.rule.is_missing and not is_unchanged(row[None], self._start_of(entry, row)):
                notices.warn_of_updates_in_turn(entry.place)
        for entry in self._reshaped():
            notices.warn_of_new_form(entry.place, "It is updated for each part of a batch in turn.")

    def request(self) -> list[Tensor]:
        """Queue a copy of the current values to the host, for ``pack`` to use once the readback has waited."""
        return [*self._readback.request([entry.row() for entry in self._shared]), self._status()]

    def pack(self, target: Tensor, rows: Sequence[Tensor] | None = None) -> None:
        """Pack the current values, merged with those of the shard's earlier parts, into ``target``.

        Args:
            rows: the result of ``request``, to use instead of the current values.
        """
        if rows is None:
            rows = [*on_host([entry.row() for entry in self._shared]), self._status()]
        *rows, status = rows
        self._packed_rows = rows
        if len(status):
            target[self._value_bytes : self.size_bytes] = status
        parts, at = self._of_parts() if len(self._parts) > 1 else {}, 0
        for entry, row in zip(self._shared, rows, strict=True):
            target[at : at + entry.nbytes].copy_(parts.get(entry.path, row).view(torch.uint8))
            at += entry.nbytes

    def combine(
        self, packed: Tensor, samples: Sequence[float], *, of_several_steps: bool = False
    ) -> None:
        """Merge the values of all shards, and write the result into the model.

        Args:
            packed: uint8 of shape [shards, size_bytes], in shard order.
            samples: the sample count of each shard.
            of_several_steps: whether the values cover several steps. A shard without samples in the last step may then
                still have contributed to sums.

        Raises:
            DistroMLError: a value has no merge rule, and the job is strict.
            CollectiveBroken: another rank was lost.
        """
        if not self._all:
            return
        holders = [shard for shard, count in enumerate(samples) if count > 0]
        shares = shares_of([samples[shard] for shard in holders])
        status = self._read_status(packed)
        has_exchanged = _Status.HAS_EXCHANGED in status
        messages = self._second.exchange(holders) if _Status.NEEDS_SECOND_ROUND in status else []
        sent = {path for message in messages for path in message}
        held, at, self._parts = packed[holders], 0, []
        merged = []
        for entry in self._shared:
            rows = held
            if of_several_steps and entry.rule.accumulates:
                rows = packed
            elif of_several_steps and entry.rule is Rule.ONCE:
                rows = held[:1]  # a shard that had no samples has missed a count
            # Fresh memory: a slice of a single row would keep the stride of the whole one.
            part = rows[:, at : at + entry.nbytes].clone(memory_format=torch.contiguous_format)
            part, at = part.view(entry.form.dtype), at + entry.nbytes
            if entry.path in sent or entry.is_local_cache:
                continue
            start = self._start_of(entry, part[0])
            values = entry.merge_shards(start, part, shares, has_exchanged=has_exchanged)
            merged.append((entry, values))
            if entry.path in self._starts:  # a step may call dist.backward again
                self._starts[entry.path] = values
        _put(merged)
        self._second.merge_tables(messages, shares, has_exchanged=has_exchanged)
        if sent:
            now = [
                merge_reshaped(
                    entry,
                    messages,
                    shares,
                    self._starts.get(entry.path, entry.first),
                    has_exchanged,
                )
                for entry in self._all
            ]
            self._use_new_forms(now)

    def _use_new_forms(self, now: list[Shared]) -> None:
        reshaped = [new for new, old in zip(now, self._all, strict=True) if new is not old]
        for entry in reshaped:
            self._starts[entry.path] = entry.flat().clone()
        if reshaped:
            self._all_before = self._all_before or self._all
            self._lay_out(now)

    def _reshaped(self) -> list[Shared]:
        return [entry for entry in self._not_caches if entry.is_reshaped]

    def _status(self) -> Tensor:
        if self.size_bytes == self._value_bytes:
            return _NO_STATUS
        status = _Status.NEEDS_SECOND_ROUND if self._second.is_needed else _Status(0)
        is_hidden = self._places is not None and self._places.hides_collectives
        if is_hidden or self._collectives() > self._collectives_before:
            status |= _Status.HAS_EXCHANGED
        own = [
            entry.is_own or (entry.is_reshaped and not entry.may_be_cache)
            for entry in self._attributes
        ]
        return torch.tensor([int(status), *own], dtype=torch.uint8)

    def _read_status(self, packed: Tensor) -> _Status:
        """Return the union of the shards' flags, and stop merging attributes that any shard keeps private."""
        for entry in self._reshaped():
            if not (entry.place.is_buffer and self._has_second_round):
                notices.warn_of_new_form(entry.place, notices.KEPT_PER_WORKER)
            if not entry.place.is_buffer:
                entry.note_difference()
        status = _Status(0)
        if not self._has_status:
            return status
        for first, *own in packed[:, self._value_bytes : self.size_bytes].tolist():
            status |= first
            for entry in compress(self._attributes, own):
                entry.note_difference()
        return status

    def _of_parts(self) -> dict[str, Tensor]:
        """Return the merged results of the current shard's parts, by path."""
        shares = shares_of([count for _, count in self._parts])
        merged = {}
        for entry in self._reset_per_part:
            rows = torch.stack(
                [
                    part[entry.path] if entry.path in part else entry.flat()
                    for part, _ in self._parts
                ]
            )
            merged[entry.path] = entry.merge_micro_batches(
                self._start_of(entry, rows[0]), rows, shares
            )
        return merged

    def _start_of(self, entry: Shared, now: Tensor) -> Tensor:
        """Return the starting value of ``entry``. A sum that was created in this step starts from zero."""
        start = self._starts.get(entry.path, self._host_before.get(entry.path))
        if start is not None and form_of(start) == form_of(now):
            return start
        return torch.zeros_like(now) if entry.rule.needs_start else now


def _in_present_form(entry: Shared) -> Any:
    """Return the value of ``entry``, protected from a later ``resize_``.

    The elements are copied only if no packed row holds them.
    """
    value = entry.place.value
    if entry.is_reshaped:
        return _copy_of(value)
    return value.detach() if isinstance(value, Tensor) else value


def _copy_of(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) else value


def _has_start(entry: Shared) -> bool:
    return entry.rule.needs_start or not entry.rule.goes_on


def _put(values: Sequence[tuple[Shared, Tensor]]) -> None:
    """Write host values into the model, with a single transfer for all that are on an accelerator."""
    on_accelerator = [(entry, row) for entry, row in values if not entry.first.is_cpu]
    if on_accelerator:
        rows = on_device([row for _, row in on_accelerator], on_accelerator[0][0].first.device)
        for (entry, _), row in zip(on_accelerator, rows, strict=True):
            entry.put(row)
    for entry, row in values:
        if entry.first.is_cpu:
            entry.put(row)


def _has_extra_state(module: nn.Module) -> bool:
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _counts(modules: Mapping[str, nn.Module]) -> list[int]:
    """Return the number of buffers in each module, which reveals newly registered ones."""
    return list(map(len, map(buffer_table, modules.values())))
