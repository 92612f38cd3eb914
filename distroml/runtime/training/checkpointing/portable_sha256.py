"""A SHA-256 computation that one process can start and another can continue.

``hashlib`` does not expose a hash's state, but the underlying OpenSSL does, as the public structure ``SHA256_CTX``.
"""

from __future__ import annotations

import ctypes
import hashlib
import importlib
import struct
from functools import cache

import numpy as np

_BLOCK_BYTES = 64
_STATE = struct.Struct(f">8I2I{_BLOCK_BYTES}s")


class _Context(ctypes.Structure):
    _fields_ = (
        ("words", ctypes.c_uint32 * 8),
        ("bit_count", ctypes.c_uint32 * 2),
        ("pending", ctypes.c_uint8 * _BLOCK_BYTES),
        ("pending_bytes", ctypes.c_uint32),
        ("digest_bytes", ctypes.c_uint32),
    )


class PortableSha256:
    """A SHA-256 hash whose state can be saved and restored. Check ``is_available`` before using it."""

    def __init__(self) -> None:
        self._context = _Context()
        _openssl().SHA256_Init(ctypes.byref(self._context))

    def update(self, data: bytes | memoryview, /) -> None:
        array = np.frombuffer(data, np.uint8)
        address, size = ctypes.c_void_p(array.ctypes.data), ctypes.c_size_t(array.size)
        _openssl().SHA256_Update(ctypes.byref(self._context), address, size)

    def hexdigest(self) -> str:
        digest = ctypes.create_string_buffer(32)
        _openssl().SHA256_Final(digest, ctypes.byref(_Context.from_buffer_copy(self._context)))
        return digest.raw.hex()

    def save(self) -> bytes:
        """Return the state, which has the same size and meaning on every platform."""
        context = self._context
        return _STATE.pack(*context.words, *context.bit_count, bytes(context.pending))

    def restore(self, state: bytes) -> None:
        """Continue from what ``save`` returned."""
        *words, low, high, pending = _STATE.unpack(state)
        context = self._context
        context.words[:], context.bit_count[:], context.pending[:] = words, (low, high), pending
        # Derived and not sent, since OpenSSL uses it as an index without a check.
        context.pending_bytes = low // 8 % _BLOCK_BYTES


@cache
def is_available() -> bool:
    """Return whether this Python's OpenSSL exports the functions, and a restored hash matches ``hashlib``."""
    data = bytes(range(256))
    try:
        first, second = PortableSha256(), PortableSha256()
        first.update(data[:100])
        second.restore(first.save())
        second.update(data[100:])
        return second.hexdigest() == hashlib.sha256(data).hexdigest()
    except (ImportError, OSError, AttributeError):
        return False


@cache
def _openssl() -> ctypes.CDLL:
    """Load OpenSSL's symbols through the ``_hashlib`` module, or through the interpreter if the module is built in."""
    return ctypes.CDLL(getattr(importlib.import_module("_hashlib"), "__file__", None))
