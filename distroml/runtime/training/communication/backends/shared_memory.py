"""Memory that the ranks of one host share, so that their gradients bypass the network stack.

Each rank creates an anonymous memory file and sends its pid and descriptor to the others, which open it through
``/proc``. The file has no name in any file system, so nothing is left behind, however a rank exits. Ranks on different
hosts or in different containers cannot open each other's files, and use the network instead.
"""

from __future__ import annotations

import os
import secrets
import threading
from contextlib import suppress

import torch
from torch import Tensor

from distroml.common.host.memory import huge_pages, memory_files
from distroml.runtime.training.communication.backends.gloo import RankGroup

NAME = "distroml-gradients"
TOKEN_BYTES = 16
HEADER_BYTES = 4096
"""The size of the header, whose token identifies a segment. It is a whole page so that the data is aligned."""

_has_shared = threading.Event()


def share(group: RankGroup, size_bytes: int) -> list[Tensor] | None:
    """Allocate a shared segment on each rank, and return all as uint8 tensors in rank order, or None on failure.

    All ranks call it at the same time. Its pages are allocated at once.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    token = secrets.token_bytes(TOKEN_BYTES)
    descriptor = _make(token, size_bytes)
    # If sharing has worked before, it will probably work again. Allocate huge pages early then, while this rank would
    # otherwise only wait for a new rank.
    is_early = _has_shared.is_set()
    try:
        if is_early and descriptor is not None:
            huge_pages.collapse_file(descriptor)
        address = torch.zeros(2 + TOKEN_BYTES, dtype=torch.int64)
        address[0], address[1] = os.getpid(), -1 if descriptor is None else descriptor
        address[2:] = torch.tensor(list(token))
        pieces = [_open(row.tolist(), size_bytes) for row in group.all_gather(address)]
        mapped = [piece for piece in pieces if piece is not None]
        # The descriptor stays open until all ranks have tried to map it.
        is_shared = bool(group.all_gather(torch.tensor([len(mapped) == len(pieces)])).all())
        if is_shared and descriptor is not None:
            _has_shared.set()
            if not is_early:
                huge_pages.collapse_file(descriptor)
            huge_pages.populate(mapped[group.rank].data_ptr(), size_bytes)
    finally:
        if descriptor is not None:
            os.close(descriptor)
    group.traffic.shares_memory = is_shared
    return mapped if is_shared else None


def _make(token: bytes, size_bytes: int) -> int | None:
    try:
        descriptor = memory_files.create(NAME)
    except OSError:  # not on this system
        return None
    try:
        os.ftruncate(descriptor, HEADER_BYTES + size_bytes)
        os.write(descriptor, token)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor


def _open(address: list[int], size_bytes: int) -> Tensor | None:
    """Map the segment at ``address`` (pid, descriptor, token), or return None if it is inaccessible or has another
    token.
    """
    pid, number, *token = address
    path = f"/proc/{pid}/fd/{number}"
    with suppress(OSError, RuntimeError):
        if number < 0 or not os.readlink(path).startswith(f"/memfd:{NAME}"):
            return None
        # Not Python's mmap: it would keep a descriptor open for as long as the memory is used.
        memory = torch.from_file(
            path, shared=True, size=HEADER_BYTES + size_bytes, dtype=torch.uint8
        )
        if memory[:TOKEN_BYTES].tolist() == token:
            return memory[HEADER_BYTES:]
    return None
