"""Giving each pack one writer, although several hosts have it.

Nobody knows beforehand which hosts have a pack, or which of them are still alive. So a host reserves a pack by creating a
small file, which only one can. A writer that makes no progress loses its **turn**, and the pack is reserved anew.

A rank file must follow its packs. Of the hosts that have the same packs, one reserves the duty to check them all, and
the others wait only for its word. Reservations merely save work: two writers of a pack write the same bytes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from blake3 import blake3

from distroml.errors import StoreError
from distroml.runtime.checkpoint.kept.folder import THREADS, StateFolder, in_parallel
from distroml.runtime.checkpoint.kept.format import WRITERS, StateName
from distroml.runtime.checkpoint.kept.ownership import hesitate, poll_s
from distroml.runtime.storage.stores.interface import Buffer, create_once, exists

MAX_TURNS: Final = 8
"""The turn in which a host does the work without a reservation. Each wait is as long as all before it together."""


class Sharing(NamedTuple):
    """How a host shares the writing of packs with the others."""

    hosts: int
    patience_s: float
    """The least time for which another writer may make no progress."""
    first_turn: int = 1
    """A later one passes over the reservations of a host that seems lost."""


class SharedPacks:
    """The new packs that one host needs for a state.

    Args:
        packs: their contents by path, in the order in which this host writes them.
        check: is called before each file and during waits. It may raise.
    """

    def __init__(
        self,
        folder: StateFolder,
        name: StateName,
        packs: Mapping[str, Sequence[Buffer]],
        sharing: Sharing,
        check: Callable[[], None],
    ) -> None:
        self._folder, self._packs, self._sharing, self._check = folder, packs, sharing, check
        self._marks, self._began_s = f"{WRITERS}/{name}", time.monotonic()
        self._left = dict.fromkeys(packs)
        """The packs that this host has not written itself."""
        self._has_met_another = False

    def create(self) -> None:
        """Return once all packs are in the store, or raise ``StoreError``."""
        if not self._packs:
            return
        hesitate(self._sharing.hosts / len(self._packs))
        in_parallel(self._write_until_another, list(self._packs))
        if self._left:
            hesitate(self._sharing.hosts)
            word = (
                f"{self._marks}/all-{blake3(''.join(sorted(self._packs)).encode()).hexdigest(16)}"
            )
            self._in_turns([word], self._vouch, self._sharing.hosts)

    def _write_until_another(self, path: str) -> None:
        """Write a pack unless this host has come to another's, who also takes those that follow it."""
        if not (self._has_met_another or self._try(self._write, self._sharing.first_turn, path)):
            self._has_met_another = True

    def _write(self, path: str) -> None:
        self._folder.create_one(path, self._packs[path], self._check)
        del self._left[path]

    def _vouch(self, word: str) -> None:
        self._in_turns(list(self._left), self._write, 1)
        with suppress(StoreError):  # then another host checks them again
            create_once(self._folder.store, word, b"These packs are written.\n")

    def _in_turns(self, paths: list[str], create: Callable[[str], None], waiting: int) -> None:
        """Create those files that no other host does, and wait for the others together with so many hosts."""
        turn = self._sharing.first_turn
        while paths:
            created = in_parallel(partial(self._try, create, turn), paths)
            paths = [path for path, is_own in zip(paths, created, strict=True) if not is_own]
            if paths := self._await(paths, waiting):
                hesitate(waiting)
            turn += 1

    def _try(self, create: Callable[[str], None], turn: int, path: str) -> bool:
        """Create a file if it is still free in this turn, and return whether it was."""
        store, mark = self._folder.store, f"{self._marks}/{path.rpartition('/')[2]}.{turn}"
        if turn > 1 and exists(store, path):
            return False
        if is_own := turn >= MAX_TURNS or create_once(store, mark, b"A host writes this.\n"):
            create(path)
        return is_own

    def _await(self, paths: list[str], waiting: int) -> list[str]:
        """Return the files that may still be absent once none has appeared for a while."""
        since_s = time.monotonic()
        patience_s = max(self._sharing.patience_s, since_s - self._began_s)
        while paths:
            self._check()
            first, waited_s = paths[:THREADS], time.monotonic() - since_s
            found = in_parallel(partial(exists, self._folder.store), first)
            paths[:THREADS] = [path for path, has in zip(first, found, strict=True) if not has]
            if any(found):
                since_s = time.monotonic()
            elif waited_s >= patience_s:
                break
            else:
                time.sleep(poll_s(waiting, waited_s))
        return paths
