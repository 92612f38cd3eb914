"""Keeps short-lived copies of tensors on the local disk, where the worker has no memory to spare for them.

The file has no name, so nothing is left of it however the process ends. Nothing waits for the disk: the bytes are in the page
cache, and the kernel writes them out if it needs the memory.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from torch import Tensor

from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.checkpoint.host_memory import allocate
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state.values.tensor_bytes import (
    buffer_bytes,
    copy_into,
    offsets_of,
    tensor_view,
    views_in,
)

IN_MEMORY_BYTES = 32 * 1024 * 1024
"""The size up to which a copy may always stay in memory, which is small compared with PyTorch itself."""
MAX_SHARE_OF_FREE = 0.25
"""The largest share of free disk space that one copy may use, since the node and other workers need it too."""

_directory: str | None = None


def spill_to(directory: str) -> None:
    """Spill tensor copies to ``directory`` if it is writable. The default temporary directory is often in memory."""
    global _directory
    _directory = directory if os.access(directory, os.W_OK | os.X_OK) else None


@dataclass(frozen=True)
class Spilled:
    """Tensor copies backed by a temporary file that exists as long as they do."""

    tensors: list[TensorBytes]
    mapping: mmap.mmap | None = None
    """The file mapping, or None if the copies are in memory."""

    def page_out(self) -> None:
        """Release resident pages without losing data. Call this periodically while reading the copies."""
        if self.mapping is not None:
            self.mapping.madvise(mmap.MADV_DONTNEED)


def spilled(tensors: dict[str, Tensor]) -> Spilled:
    """Copy tensors to a temporary file, or into memory if the disk is too full or the write fails."""
    size_bytes = buffer_bytes(tensors)
    if size_bytes:
        try:
            mapping = _written(tensors, size_bytes)
            return Spilled(views_in(memoryview(mapping), tensors), mapping)
        except OSError as error:
            _warn_once(_directory or "TMPDIR", error.strerror)
    return Spilled(copy_into(allocate(size_bytes), tensors))


def split_at(
    tensors: Mapping[str, Tensor], room_bytes: int
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Split tensors into those whose copies fit in ``room_bytes`` and the rest.

    GPU tensors always fit, because their copies take no GPU memory.
    """
    fitting, others = {}, {}
    for name, tensor in tensors.items():
        size_bytes = tensor.nbytes if tensor.device.type == "cpu" else 0
        if size_bytes <= room_bytes:
            fitting[name], room_bytes = tensor, room_bytes - size_bytes
        else:
            others[name] = tensor
    return fitting, others


def _written(tensors: dict[str, Tensor], size_bytes: int) -> mmap.mmap:
    directory = _directory or tempfile.gettempdir()
    if size_bytes > MAX_SHARE_OF_FREE * shutil.disk_usage(directory).free:
        raise OSError(errno.ENOSPC, "not enough free disk space")
    with tempfile.TemporaryFile(dir=directory) as file:
        # Not through the mapping, where a full disk would be SIGBUS.
        for offset_bytes, tensor in zip(offsets_of(tensors), tensors.values(), strict=True):
            if tensor.nbytes:
                file.seek(offset_bytes)
                file.write(tensor_view(tensor))
        file.truncate(size_bytes)
        return mmap.mmap(file.fileno(), size_bytes)


@cache
def _warn_once(directory: str, reason: str | None) -> None:
    say(
        f"A copy of the state is kept in memory, since it cannot be written to {directory}: {reason}."
    )
