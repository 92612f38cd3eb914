"""Conversion between tensors and raw bytes, with safetensors dtype names."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training import torch_compat

_NAMES = {
    torch.bool: "BOOL",
    torch.uint8: "U8",
    torch.int8: "I8",
    torch.int16: "I16",
    torch.uint16: "U16",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int32: "I32",
    torch.uint32: "U32",
    torch.float32: "F32",
    torch.int64: "I64",
    torch.uint64: "U64",
    torch.float64: "F64",
    torch.complex64: "C64",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.float8_e4m3fnuz: "F8_E4M3FNUZ",
    torch.float8_e5m2fnuz: "F8_E5M2FNUZ",
    torch.float8_e8m0fnu: "F8_E8M0",
}
_PAIRS = frozenset((torch.complex128, torch.complex32))
"""Complex dtypes that safetensors does not support, which are stored as pairs of reals."""
_DTYPES = {name: dtype for dtype, name in _NAMES.items()}
ALIGNMENT = 64
"""Each tensor starts at a multiple of this in a buffer: whole cache lines, any dtype."""


def dtype_name(dtype: torch.dtype) -> str:
    """Return the safetensors name of a dtype.

    Raises:
        DistroMLError: it cannot be saved.
    """
    if dtype not in _NAMES:
        raise DistroMLError(f"Tensors of dtype {dtype} cannot be saved in a checkpoint.")
    return _NAMES[dtype]


def dtype_of(name: str) -> torch.dtype:
    """Return the PyTorch dtype with the given safetensors name."""
    return _DTYPES[name]


def as_stored(name: str, tensor: Tensor) -> Tensor:
    """Return a view of ``tensor`` that a checkpoint can store, with unsupported complex dtypes as real pairs.

    Raises:
        DistroMLError: it is not a plain dense tensor; names it and its kind.
    """
    if kind := why_not_storable(tensor):
        raise DistroMLError(
            f"'{name}' is {kind}, which a checkpoint cannot hold: only dense tensors with memory of their own can be "
            "saved, or sent to another worker."
        )
    tensor = tensor.detach().resolve_conj().resolve_neg()
    if tensor.dtype in _PAIRS:
        return torch.view_as_real(tensor)
    dtype_name(tensor.dtype)
    return tensor


def all_as_stored(tensors: dict[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Convert tensors to their checkpoint form with ``as_stored``, and also return the original dtypes that changed.

    Raises:
        DistroMLError: as ``as_stored``.
    """
    stored = {name: as_stored(name, tensor) for name, tensor in tensors.items()}
    others = {
        name: str(tensor.dtype).removeprefix("torch.")
        for name, tensor in tensors.items()
        if tensor.dtype != stored[name].dtype
    }
    return stored, others


def all_from_stored(stored: dict[str, Tensor], dtypes: dict[str, str]) -> dict[str, Tensor]:
    """Convert the real pairs that ``all_as_stored`` produced back into complex tensors."""
    return {
        name: torch.view_as_complex(tensor) if name in dtypes else tensor
        for name, tensor in stored.items()
    }


def why_not_storable(tensor: Tensor) -> str:
    """Return the reason why a tensor cannot be saved as raw bytes, or an empty string if it can."""
    if is_lazy(tensor):
        return "not initialized yet (a lazy module's; give build_model's model one batch first)"
    if torch_compat.is_wrapper_subclass(tensor):
        return f"a {type(tensor).__name__}"
    if tensor.layout != torch.strided:
        return f"a sparse tensor ({tensor.layout})"
    if tensor.is_quantized:
        return f"a quantized tensor ({tensor.dtype})"
    return "on the device 'meta'" if tensor.is_meta else ""


def is_storable(tensor: Tensor) -> bool:
    """Return whether a tensor can be rebuilt from its row-major bytes without any conversion."""
    is_plain = not (why_not_storable(tensor) or tensor.is_conj() or tensor.is_neg())
    return is_plain and tensor.dtype in _NAMES


def tensor_view(tensor: Tensor) -> memoryview:
    """Return the bytes of a tensor, row by row; without a copy where it is contiguous and on the CPU."""
    return memoryview(flat_bytes(tensor.detach().cpu()).numpy())


def flat_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's row-major bytes as a flat uint8 tensor on the same device."""
    # Not reshape, which leaves the stride of a single element that was cut from a column as it is.
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def buffer_bytes(tensors: dict[str, Tensor]) -> int:
    """Return the buffer size that ``copy_into`` needs for ``tensors``."""
    return sum(aligned(tensor.nbytes) for tensor in tensors.values())


def copy_into(buffer: memoryview, tensors: dict[str, Tensor]) -> list[TensorBytes]:
    """Copy ``tensors`` into ``buffer`` one after the other, and return views of the copies."""
    copies = views_in(buffer, tensors)
    for tensor, copy in zip(tensors.values(), copies, strict=True):
        _copy(tensor.detach(), copy.data)
    return copies


def offsets_of(tensors: dict[str, Tensor]) -> list[int]:
    """Return each tensor's aligned byte offset in a packed buffer."""
    return list(accumulate((aligned(tensor.nbytes) for tensor in tensors.values()), initial=0))[:-1]


def views_in(buffer: memoryview, tensors: dict[str, Tensor]) -> list[TensorBytes]:
    """Return the slice of ``buffer`` that each tensor occupies, without copying data."""
    return [
        TensorBytes(
            name, dtype_name(tensor.dtype), tuple(tensor.shape), buffer[at : at + tensor.nbytes]
        )
        for at, (name, tensor) in zip(offsets_of(tensors), tensors.items(), strict=True)
    ]


def _copy(tensor: Tensor, place: memoryview) -> None:
    if not tensor.nbytes:
        return
    if tensor.is_contiguous() and tensor.device.type == "cpu":
        # One memcpy, which writes past the caches; torch's own copy reads what it is about to overwrite.
        np.copyto(np.frombuffer(place, np.uint8), np.frombuffer(tensor_view(tensor), np.uint8))
    else:
        torch.frombuffer(place, dtype=tensor.dtype).view(tensor.shape).copy_(tensor)


def as_tensor(source: TensorBytes) -> Tensor:
    """Return a tensor that shares memory with the bytes of ``source``."""
    dtype = _DTYPES[source.dtype]
    if not source.data.nbytes:
        return torch.empty(source.shape, dtype=dtype)
    return torch.frombuffer(source.data, dtype=dtype).view(source.shape)


def aligned(size_bytes: int) -> int:
    """Return a size, rounded up to ``ALIGNMENT``."""
    return -(-size_bytes // ALIGNMENT) * ALIGNMENT
