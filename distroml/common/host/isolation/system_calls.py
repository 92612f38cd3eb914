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
    """Get a mount namespace whose changes nobody else sees. What the host mounts later below a shared mount still appears."""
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
    words = (ctypes.c_ulong(one) if isinstance(one, int) else one for one in arguments)
    if getattr(_LIBC, name)(*words):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
