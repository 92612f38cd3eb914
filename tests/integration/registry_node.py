"""``distroml-node`` that has no numpy without slots. With ``MARK`` the first node to store an index dies before its commit."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from distroml.node import process
from distroml.runtime.datasets.registry.indexes import Indexes

MARK = "TEST_DEATH_MARK"
_store = Indexes.store


async def _store_and_die(self: Indexes, index: Any, scans: bytes = b"") -> str:
    tree = await _store(self, index, scans)
    try:
        os.mkdir(os.environ[MARK])
    except FileExistsError:
        return tree
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("still alive")


def main() -> None:
    if sys.argv[sys.argv.index("--slots") + 1] == "0":
        sys.modules["numpy"] = None  # type: ignore[assignment]
    if MARK in os.environ:
        Indexes.store = _store_and_die  # type: ignore[method-assign]
    process.main()
