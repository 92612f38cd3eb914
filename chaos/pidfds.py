"""Descriptors of processes, through the system calls themselves, since conda's builds of Python lack their functions."""

from __future__ import annotations

import ctypes
import os
from typing import Final

_SEND_SIGNAL: Final = 424
_OPEN: Final = 434
"""The numbers of the system calls, which are the same on all architectures."""


def pidfd_open(pid: int) -> int:
    """Return a descriptor that is readable once the process has ended, or raise ``ProcessLookupError``."""
    return _call(_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Signal the process of a descriptor, or raise ``ProcessLookupError``."""
    _call(_SEND_SIGNAL, descriptor, number, 0, 0)


def _call(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result
