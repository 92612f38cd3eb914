"""System calls for namespaces and mounts, which Python's ``os`` lacks. All raise ``OSError``."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_BIND, MS_REC, MS_SLAVE = 2, 4, 8, 1 << 12, 1 << 14, 1 << 19
MS_REMOUNT = 32

_LIBC = ctypes.CDLL(None, use_errno=True)


def unshare_mounts() -> None:
    """Move this process into a new mount namespace whose changes are invisible to other processes.

    Later mounts by the host below a shared mount still propagate into it.
    """
    call("unshare", CLONE_NEWNS)
    mount("none", "/", MS_REC | MS_SLAVE)


def mount(
    source: str | Path, target: str | Path, flags: int, kind: str = "", options: str = ""
) -> None:
    try:
        call("mount", *map(os.fsencode, (source, target, kind)), flags, options.encode())
    except OSError as error:
        error.filename = str(target)
        raise


def call(name: str, *arguments: int | bytes) -> None:
    """Call the libc function ``name``, and raise ``OSError`` if it returns nonzero."""
    words = (
        ctypes.c_ulong(argument) if isinstance(argument, int) else argument
        for argument in arguments
    )
    if getattr(_LIBC, name)(*words):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
