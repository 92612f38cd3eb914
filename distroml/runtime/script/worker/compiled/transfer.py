"""Transfers of a rank's compiled files between nodes, through their file servers."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Mapping
from functools import partial
from typing import Final

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.compiled import copies
from distroml.runtime.script.inside.injected.compiled.copies import Copies
from distroml.runtime.script.inside.injected.workdir.other_nodes import (
    HANDOVER,
    Connection,
    RemoteFile,
    connected,
)
from distroml.runtime.script.worker.compiled.adding import Room, adding
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory, locked

SILENCE_S: Final = 5.0
FETCH_S: Final = 30.0
"""How long a start may wait for compiled files. The script compiles what has not arrived by then."""
MAX_OFFERED: Final = 64
"""The limit on the lists that a node names at a rendezvous."""
_FOLDER: Final = f"{HANDOVER}/{copies.FOLDER}"
_FILES: Final = f"{_FOLDER}/{copies.FILES}"


def lists_of(run: RunDirectory) -> dict[int, int]:
    """Return the sizes of the node's newest lists, by rank."""
    with contextlib.suppress(OSError), os.scandir(Copies(str(run.handover)).folder) as found:
        lists = [(file.stat(), int(file.name)) for file in found if file.name.isdecimal()]
        lists.sort(key=lambda item: item[0].st_mtime_ns)
        return {rank: status.st_size for status, rank in lists[-MAX_OFFERED:]}
    return {}


def choose_source(
    rank: int, own: Mapping[int, int], others: Mapping[str, Mapping[int, int]]
) -> tuple[str, int] | None:
    """Return the server and the rank whose list a starting rank should fetch, or None if its node lacks nothing.

    Lists only grow, so the longest is the newest. A rank that has none, as in a job that has grown, takes the nearest.

    Args:
        own: ``lists_of`` the rank's node.
        others: ``lists_of`` each node, by its server.
    """
    candidates = [
        (abs(listed - rank), -size, server, listed)
        for server, lists in others.items()
        for listed, size in lists.items()
        if rank not in own or (listed == rank and size > own[rank])
    ]
    return min(candidates)[2:] if candidates else None


def fetch(run: RunDirectory, server: str, rank: int, check: Check, like: int | None = None) -> None:
    """Download what ``rank`` has compiled and this node lacks, as far as that is possible within ``FETCH_S``.

    Args:
        like: another rank whose files to take for it.
    """
    began_s = time.monotonic()

    def check_in_time() -> None:
        check()
        if time.monotonic() > began_s + FETCH_S:
            raise TimeoutError(f"it took more than {FETCH_S:.0f} s")

    def read(file: RemoteFile, size_bytes: int) -> bytes | None:
        check_in_time()
        return file.read(size_bytes)

    try:
        with adding(run, check_in_time) as additions, connected(server, SILENCE_S) as connection:
            listed = connection.open(f"{_FOLDER}/{rank if like is None else like}")
            entries = copies.entries_in(listed.read(listed.size) or b"")
            there = _held_by(connection)
            keys = (set(map(copies.key_of, entries)) & there.keys()) - additions.held.keys()
            try:
                for key in sorted(keys, key=lambda key: copies.size_of(there[key])):
                    file = connection.open(f"{_FILES}/{there[key]}")
                    additions.add(key, file.size, partial(read, file), there[key])
            finally:
                additions.extend_list(rank, entries)
    except FileNotFoundError:  # the rank has compiled nothing
        return
    except (OSError, ValueError) as error:
        say(f"distroml: not all that torch.compile had built for rank {rank} was fetched: {error}")
        return
    if additions.added:
        say(
            f"distroml: fetched {additions.added} files ({additions.added_bytes / 1e6:.1f} MB) that torch.compile had built "
            f"for rank {rank}, in {time.monotonic() - began_s:.1f} s"
        )


def send(run: RunDirectory, server: str, rank: int) -> None:
    """Upload a rank's list to another node, after the files of it that this node lacks and has room for.

    Raises:
        OSError, ValueError: the node cannot be reached, or its disk is nearly full.
    """
    own = Copies(str(run.handover))
    if not (entries := own.entries(rank)):
        return
    # One rank at a time, so that what the ranks share is sent once.
    with (
        locked(run.handover / copies.FOLDER / "sending.lock", lambda: time.sleep(0.05)),
        connected(server, SILENCE_S) as connection,
    ):
        held, there = own.held(), _held_by(connection)
        room = Room(there.values())
        keys = (set(map(copies.key_of, entries)) & held.keys()) - there.keys()
        for name in sorted((held[key] for key in keys), key=copies.size_of):
            if room.take(copies.size_of(name)):
                connection.upload(os.path.join(own.files, name), f"{_FILES}/{name}")
        connection.upload(own.list_of(rank), f"{_FOLDER}/{rank}")


def _held_by(connection: Connection) -> dict[str, str]:
    return copies.by_key(map(os.path.basename, connection.files_in(_FILES)))
