"""Exchanges variable-size state: changes to large tensors ("tables"), and buffers whose shape has changed.

This needs a second collective. The step's first, fixed-size exchange shows whether any shard has such changes, so most
steps skip it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import decode_msgpack
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.merging.row_writes import RowWrites
from distroml.runtime.training.state.changes.merging.tables import Patch, Table
from distroml.runtime.training.state.changes.place import form_of
from distroml.runtime.training.state.changes.shared import Shared
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

Gather = Callable[[list[bytes]], list[bytes]]
"""A collective that takes a message for each of this rank's shards, and returns those of all shards in order."""
_Message = dict[str, Sequence[Tensor]]
_Encoded = tuple[str, list[int], bytearray]


class SecondRound:
    """Tracks one rank's large state tensors through a step, and exchanges each shard's changes with the other ranks.

    Args:
        gather: the all-gather of the shards' messages, or None if there is only one shard.
    """

    def __init__(self, gather: Gather | None) -> None:
        self._gather = gather
        self._tables: dict[str, Table] = {}
        self._unverified = False
        """Whether ranks have yet to compare the values that their tables began with."""
        self._messages: list[_Message] = []
        self._samples: list[int] = []

    def follow(self, tables: Sequence[Shared]) -> None:
        """Set the tables to track, taking a copy of each new one."""
        known, self._tables = self._tables, {}
        for shared in tables:
            table = known.get(shared.path)
            is_same = table and table.shared.place.owner is shared.place.owner
            if not (table and is_same and table.shared.form == shared.form):
                table, self._unverified = Table(shared, is_alone=self._gather is None), True
            self._tables[shared.path] = table

    def observing(self) -> AbstractContextManager[object]:
        """Return a context that records which rows of CPU tables a step writes. On accelerators, comparing is fast
        enough.
        """
        written = [
            table
            for table in self._tables.values()
            if table.shared.first.is_cpu
            and (table.shared.place.changes_early or table.shared.place.changes_late)
        ]
        return RowWrites(written) if written else nullcontext()

    def begin_step(self) -> None:
        """Record the tables' values at the start of a step."""
        self._messages = []
        for table in self._tables.values():
            table.begin_step()

    def restore(self) -> None:
        """Roll the tables back to the start of the step."""
        for table in self._tables.values():
            table.restore()

    def begin_part(self, samples: int, *, adding: bool) -> None:
        """Prepare for a micro-batch of ``samples`` samples. ``adding`` is true unless it is the first of its shard."""
        if not adding:
            self._messages.append({})
            self._samples = []
        for table in self._tables.values():
            table.begin_part(sum(self._samples))
        self._samples.append(samples)

    def end_part(self, reshaped: Sequence[Shared]) -> None:
        """Record the changes that the current shard must send after a forward pass."""
        message: _Message = {}
        for path, table in self._tables.items():
            table.end_part(self._samples[-1])
            if len(table.of_shard.positions):
                message[path] = table.of_shard
        for shared in reshaped:
            if self._gather and isinstance(shared.place.value, Tensor):
                message[shared.path] = [shared.place.value.detach().to("cpu", copy=True)]
        self._messages[-1:] = [message]

    @property
    def is_needed(self) -> bool:
        """Whether this rank has changes to send, or tables that it has not yet compared with those of other ranks."""
        return self._unverified or any(self._messages)

    def end_alone(self) -> None:
        """Finish a step without an exchange, in a job that has a single logical shard."""
        for table in self._tables.values():
            table.end_alone()

    def exchange(self, holders: Sequence[int]) -> list[_Message]:
        """All-gather the shards' changes, and return those of ``holders``, the shards that have samples.

        All ranks must call this together.
        """
        if self._unverified:
            self._send_unequal_tables_whole()
        messages = self._gathered(self._messages)
        return [messages[shard] for shard in holders]

    def merge_tables(
        self, messages: Sequence[_Message], shares: Tensor, *, has_exchanged: bool
    ) -> None:
        """Merge the shards' changes into the tables. ``messages`` is empty if the step had no second round."""
        for path, table in self._tables.items():
            patches = [_patch_in(message, path, table) for message in messages]
            table.merge(patches, shares, has_exchanged=has_exchanged)

    def _send_unequal_tables_whole(self) -> None:
        sums: _Message = {path: [table.checksum()] for path, table in self._tables.items()}
        of_all = self._gathered([sums] * len(self._messages))
        self._unverified = False
        for path, table in self._tables.items():
            if (
                len({int(checksums[path][0]) for checksums in of_all}) > 1
                and not table.shared.is_own
            ):
                self._unverified = True  # undoing this step would leave the copies unequal
                for message in self._messages:
                    message[path] = table.whole(_patch_in(message, path, table))

    def _gathered(self, messages: Sequence[_Message]) -> list[_Message]:
        assert self._gather is not None
        return [
            _decoded(data) for data in self._gather([_encoded(message) for message in messages])
        ]


def merge_reshaped(
    shared: Shared, messages: Sequence[_Message], shares: Tensor, start: Tensor, has_exchanged: bool
) -> Shared:
    """Merge a buffer whose shape the shards have changed, and return its updated descriptor."""
    senders = [at for at, message in enumerate(messages) if len(message.get(shared.path, ())) == 1]
    if not senders:
        return shared
    values = [messages[at][shared.path][0] for at in senders]
    # A cache that has grown to the longest input also serves the shorter ones.
    value = max(values, key=Tensor.numel)
    if len(senders) == len(messages) and len(set(map(form_of, values))) == 1 and value.numel():
        rows = torch.stack([item.flatten() for item in values])
        merged = shared.merge_shards(
            _fitted(start, value), rows, shares, has_exchanged=has_exchanged
        )
        value = merged.view(value.shape)
    elif value.numel():
        notices.warn_of_new_form(shared.place, "All workers take the first of the largest values.")
    value = value.to(shared.first.device, copy=True)
    shared.place.table[shared.place.name] = value
    return replace(shared, first=value, form=form_of(value)) if value.numel() else shared


def _fitted(start: Tensor, like: Tensor) -> Tensor:
    """Return the flat ``start`` of a buffer that has since been broadcast, cast or extended to ``like``."""
    start = start.to(like).flatten()[: like.numel()]
    if len(start) == 1:
        return start.repeat(like.numel())
    return torch.cat([start, start.new_zeros(like.numel() - len(start))])


def _patch_in(message: _Message, path: str, table: Table) -> Patch:
    sent = message.get(path, ())
    return Patch(*sent) if len(sent) == 2 else table.empty


def _encoded(message: _Message) -> bytes:
    return msgspec.msgpack.encode(
        {
            path: [
                (str(tensor.dtype), list(tensor.shape), tensor_view(tensor)) for tensor in tensors
            ]
            for path, tensors in message.items()
        }
    )


def _decoded(data: bytes) -> _Message:
    message = decode_msgpack(data, type=dict[str, list[_Encoded]])
    return {path: [_tensor(*encoded) for encoded in tensors] for path, tensors in message.items()}


def _tensor(dtype: str, shape: list[int], data: bytearray) -> Tensor:
    kind = getattr(torch, dtype.removeprefix("torch."))
    return (
        torch.frombuffer(data, dtype=kind).view(shape) if data else torch.empty(shape, dtype=kind)
    )
