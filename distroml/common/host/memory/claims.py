"""Claims on memory by processes that a run can do without, and which give way when it needs that memory.

A claim is a file in the process's directory. The directories of one run on one host have the same parent.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json

RESERVE_SHARE: Final = 0.05
"""The share of a node's memory that neither snapshots nor claims may take."""
GIVE_WAY_S: Final = 10.0
"""The longest wait for processes to give way. A big one takes seconds to free its memory."""
POLL_S: Final = 0.02
_CLAIM, _REVOKED = "claim", "revoked"


class Claim(Struct, frozen=True):
    """The memory that a process is expected to take."""

    pid: int
    expected_bytes: int
    group: str
    """The control group that limits its memory, or an empty string."""


@contextlib.contextmanager
def claims_in(root: Path) -> Iterator[list[Claim]]:
    """Yield the claims below ``root``, to which nobody else adds during the block."""
    root.mkdir(parents=True, exist_ok=True)
    lock, found = os.open(root, os.O_RDONLY), []
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for file in root.glob(f"*/{_CLAIM}"):
            with contextlib.suppress(OSError, msgspec.DecodeError):  # it was just withdrawn
                found.append(decode_json(file.read_bytes(), type=Claim))
        yield found
    finally:
        fcntl.flock(lock, fcntl.LOCK_UN)  # a child that was forked meanwhile may share the lock
        os.close(lock)


def add(directory: Path, claim: Claim) -> None:
    (directory / _CLAIM).write_bytes(msgspec.json.encode(claim))


def withdraw(directory: Path) -> None:
    """Remove a claim, once its process has freed its memory or has become indispensable."""
    with contextlib.suppress(OSError):
        (directory / _CLAIM).unlink()


def is_revoked(directory: Path) -> bool:
    return os.path.exists(directory / _REVOKED)


def revoke_all(root: Path) -> None:
    """Ask all processes with a claim below ``root`` to give way, and wait until they have. Each is asked only once."""
    asked, deadline_s = [], time.monotonic() + GIVE_WAY_S
    for file in root.glob(f"*/{_CLAIM}"):
        with contextlib.suppress(OSError):
            file.with_name(_REVOKED).touch(exist_ok=False)
            asked.append(file)
    while any(map(os.path.exists, asked)) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
