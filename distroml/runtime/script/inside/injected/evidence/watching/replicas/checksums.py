"""Checksums of tensors that are computed on their device, and are small enough to be read like a loss.

The digests of snapshots would bring a thousandth of each tensor to the host, and this interpreter may be unable to import them.
"""

from __future__ import annotations

import dataclasses
import enum
import sys
import zlib
from collections import UserDict

from ..weights import local_part

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

MAX_LEAVES = 256
"""The number of values in the arguments of a forward pass up to which they are compared."""
SAMPLED_ELEMENTS = 4096
"""How many elements of an input count with their position."""
_PLAIN = (type(None), bool, int, float, str, bytes)


class NotReadable(Exception):
    """An argument is of a kind whose contents cannot be read without running the script's code."""


def sum_of_bits(torch: Any, tensor: Any) -> Any:
    """Return the wrapping sum of a tensor's elements as integers, which any flipped bit changes.

    It depends neither on the tensor's strides nor on the order in which a kernel adds, and it needs no copy.
    """
    integers = _as_integers(torch, tensor)
    return integers.sum(dtype=integers.dtype)


def combined(values: Iterable[object]) -> int:
    """Return a checksum of some numbers or texts that is the same in every process."""
    return zlib.crc32(repr(list(values)).encode())


def of_arguments(torch: Any, arguments: object) -> tuple[list[object], list[Any]]:
    """Return the plain values among the arguments of a forward pass, and scalars that stand for its tensors.

    Raises:
        NotReadable: there is some other object among them, in which two ranks' batches may differ.
    """
    plain: list[object] = []
    scalars: list[Any] = []
    waiting, numpy = [arguments], sys.modules.get("numpy")
    for _ in range(MAX_LEAVES):
        if not waiting:
            return plain, scalars
        kind = type(value := waiting.pop())
        if kind in _PLAIN or kind is torch.dtype:
            plain.append(value)
        elif issubclass(kind, enum.Enum):
            plain.append(value.name)  # type: ignore[attr-defined]
        elif issubclass(kind, torch.Tensor):
            scalars += _of_input(torch, value)
        elif numpy is not None and kind is numpy.ndarray and not value.dtype.hasobject:  # type: ignore[attr-defined]
            plain.append(zlib.crc32(value.tobytes()))  # type: ignore[attr-defined]
        else:
            waiting += _members(value)
    raise NotReadable


def _members(value: Any) -> Iterable[object]:
    kind = type(value)
    if issubclass(kind, UserDict):  # such as a tokenizer's result
        return [vars(value)["data"]]
    if issubclass(kind, dict):
        return dict.values(value)
    if issubclass(kind, list):
        return list.__iter__(value)
    if issubclass(kind, tuple):
        return tuple.__iter__(value)
    if dataclasses.is_dataclass(kind) and hasattr(value, "__dict__"):
        return dict[str, object](vars(value)).values()
    raise NotReadable


def _of_input(torch: Any, given: Any) -> list[Any]:
    """Return scalars that also depend on the order of the elements, since one-hot batches all have the same sum."""
    tensor = local_part(torch, given)
    if tensor is None or tensor.is_complex() or tensor.is_quantized:
        raise NotReadable
    if not tensor.numel():
        return []
    integers = _as_integers(torch, tensor)
    few = integers.view(-1) if integers.is_contiguous() else integers
    while few.dim() > 1:  # flattening would copy it
        few = few.sum(-1, dtype=few.dtype)
    few = few[:: -(-len(few) // SAMPLED_ELEMENTS)].long()
    places = torch.arange(1, len(few) + 1, device=few.device)
    return [sum_of_bits(torch, tensor), (few * places * places).sum()]


def _as_integers(torch: Any, tensor: Any) -> Any:
    kinds = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
    return tensor.view(kinds[tensor.element_size()])
