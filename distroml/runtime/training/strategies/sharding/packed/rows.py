"""The layout of parameter shards in a packed buffer that has one row of bytes per state piece."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.training.strategies.sharding.cutting import ALIGNMENT_ELEMENTS, Cut

MAX_PADDING = 0.25
"""The share by which a buffer may grow so that its rows are equally long, which NCCL's collectives require."""


class Span(NamedTuple):
    """Consecutive parts of one parameter that are evenly spaced in the buffer, so that one kernel copies them all."""

    name: str
    form: Tensor
    """The shape, strides and type of each part, on the meta device."""
    first_index: int
    """Where the first part begins along the parameter's first dimension."""
    offset_bytes: int
    stride_bytes: int
    parts: int = 1

    def in_buffer(self, buffer: Tensor) -> Tensor:
        """Return the parts as a view of the buffer, stacked along a new first dimension."""
        form = self.form
        strides = (self.stride_bytes // form.itemsize, *form.stride())
        elements = buffer[self.offset_bytes :].view(form.dtype)
        return elements.as_strided((self.parts, *form.shape), strides)

    def in_whole(self, whole: Tensor) -> Tensor:
        """Return the same parts as a view of the whole tensor."""
        if not whole.dim():
            return whole.unsqueeze(0)
        shape = self.parts, len(self.form)
        return whole.narrow(0, self.first_index, math.prod(shape)).unflatten(0, shape)

    def is_continued_by(self, part: Span) -> bool:
        return (
            (part.name, part.form.shape) == (self.name, self.form.shape)
            and part.first_index == self.first_index + self.parts * len(self.form)
            and part.offset_bytes == self.offset_bytes + self.parts * self.stride_bytes
        )


class Rows:
    """The layout of a packed buffer, identical on all ranks. Every shard and row starts at a multiple of 64 bytes.

    Args:
        forms: the full parameters on the meta device, in the dtypes in which they are sent.
        cut: the regions of each parameter, by state piece.
        order: the state piece of each row.
    """

    def __init__(self, forms: Mapping[str, Tensor], cut: Cut, order: Sequence[int]) -> None:
        self._cut = cut
        self._parts: dict[str, dict[int, tuple[Tensor, int]]] = {}
        """The form of each part and its offset in its row, by parameter and piece."""
        self.length_bytes = dict.fromkeys(order, 0)
        """The length of each piece's row."""
        # Parameters that all pieces share come first, where they have the same offset in each row.
        for name in sorted(forms, key=lambda name: -len(cut[name])):
            self._append(name, forms[name])
        longest_bytes, used_bytes = max(self.length_bytes.values()), sum(self.length_bytes.values())
        self.are_equal = 0 < longest_bytes * len(order) <= (1 + MAX_PADDING) * used_bytes
        """Whether all rows have one length. They do not if large parameters could not be split."""
        if self.are_equal:
            self.length_bytes = dict.fromkeys(order, longest_bytes)
        self._start_bytes: dict[int, int] = {}
        self.size_bytes = 0
        for piece, length_bytes in self.length_bytes.items():
            self._start_bytes[piece] = self.size_bytes
            self.size_bytes += length_bytes

    def _append(self, name: str, whole: Tensor) -> None:
        regions = self._cut[name]
        by_shape = {region.sizes: region for region in regions.values()}
        forms = {shape: torch.empty_like(whole[region.index]) for shape, region in by_shape.items()}
        self._parts[name] = {}
        for piece, region in regions.items():
            form = forms[region.sizes]
            self._parts[name][piece] = form, self.length_bytes[piece]
            elements = -(-form.numel() // ALIGNMENT_ELEMENTS) * ALIGNMENT_ELEMENTS
            self.length_bytes[piece] += elements * form.itemsize

    def row(self, buffer: Tensor, piece: int) -> Tensor:
        """Return the bytes of a piece's row."""
        return buffer.narrow(0, self._start_bytes[piece], self.length_bytes[piece])

    def parts_in(self, row: Tensor, piece: int) -> dict[str, Tensor]:
        """Return a piece's part of each parameter, as views of the bytes of its row."""
        placed = {name: parts[piece] for name, parts in self._parts.items() if piece in parts}
        return {
            name: row[offset_bytes:].view(form.dtype).as_strided(form.shape, form.stride())
            for name, (form, offset_bytes) in placed.items()
        }

    def spans(self, without: Collection[int] = ()) -> list[Span]:
        """Return a short list of spans that cover the parts of all pieces except those in ``without``."""
        spans: list[Span] = []
        for name, parts in self._parts.items():
            for piece in sorted(parts.keys() - without):
                form, offset_bytes = parts[piece]
                first_index = self._cut[name][piece].offsets[0] if form.dim() else 0
                offset_bytes += self._start_bytes[piece]
                part = Span(name, form, first_index, offset_bytes, self.length_bytes[piece])
                if spans and spans[-1].is_continued_by(part):
                    spans[-1] = spans[-1]._replace(parts=spans[-1].parts + 1)
                else:
                    spans.append(part)
        return spans
