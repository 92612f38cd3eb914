"""Encodes plain values and their tensors as bytes that are equal for equal values, which pickles are not."""

from __future__ import annotations

from typing import Any

import msgspec
import torch

from distroml.common.decoders import decode_msgpack
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.tensor_bytes import as_tensor, dtype_name, tensor_view

_Encoded = tuple[Any, list[tuple[str, str, tuple[int, ...], bytearray]]]


class NotPlain(TypeError):
    """A value contains something other than numbers, text, tensors, arrays and containers of them."""


def dumps(value: Any, name: str) -> bytes:
    """Encode ``value``. The bytes end up in users' state files, so the format must not change.

    Raises:
        NotPlain: a part of ``value`` cannot be encoded. The message gives its path, starting with ``name``.
    """
    aside = Aside()
    plain = to_plain(value, name, aside)
    if aside.problems:
        raise NotPlain(aside.problems[0])
    tensors = [
        (
            key,
            dtype_name(tensor.dtype),
            tuple(tensor.shape),
            tensor_view(tensor) if tensor.numel() else b"",
        )
        for key, tensor in aside.tensors.items()
    ]
    return msgspec.msgpack.encode((plain, tensors))


def loads(data: bytes, device: torch.device) -> Any:
    """Decode what ``dumps`` returned. Tensors that were on an accelerator are placed on ``device``."""
    plain, listed = decode_msgpack(data, type=_Encoded)
    tensors = {
        key: as_tensor(TensorBytes(key, dtype, shape, memoryview(content))).clone()
        for key, dtype, shape, content in listed
    }
    return from_plain(plain, tensors, device)
