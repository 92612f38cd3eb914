"""Notices writes to a tensor without reading its elements.

A tensor's version counter misses writes through ``.data``. But torch clears the copy-on-write flag of a storage whenever anything asks
for a writable pointer to it. With no second owner left, that neither copies nor moves the memory.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from torch import Tensor, UntypedStorage

from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable

_USUAL_OWNERS = 2
"""The owners of a storage without views: its tensor and its Python object."""
_tokens: WeakKeyDictionary[UntypedStorage, object] = WeakKeyDictionary()


class Unwatched:
    """The result of ``stamp_of`` for a tensor whose writes cannot be detected. No two instances are equal."""


def stamp_of(tensor: Tensor) -> object:
    """Return a value that equals an earlier one only if nothing has written to ``tensor`` in between.

    Memory that numpy or a mapped file can write to gets a new stamp each time.
    """
    if why_not_storable(tensor) or tensor.is_inference() or _may_be_exported(tensor):
        return Unwatched()
    storage = tensor.untyped_storage()
    if not torch_compat.is_lazy_copy(tensor) or storage not in _tokens:
        try:
            torch_compat.lazy_clone(tensor.detach())
        except RuntimeError:  # torch did not allocate this memory
            return Unwatched()
        _tokens[storage] = object()
    return _tokens[storage], torch_compat.version_of(tensor)


def _may_be_exported(tensor: Tensor) -> bool:
    """Return whether an array from ``tensor.numpy()`` may still exist. That call makes a storage unresizable for good."""
    storage = tensor.untyped_storage()
    if storage.resizable():
        return False
    usual = _USUAL_OWNERS + (torch_compat.base_of(tensor) is not None)
    return torch_compat.storage_use_count(torch_compat.storage_id(storage)) > usual
