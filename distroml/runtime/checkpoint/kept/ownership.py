"""Which host of a run owns its state directory, and how another one takes over.

A host becomes the **owner** by creating the file of the next term, which only one can, and then keeps rewriting it. The
others watch that file, each more rarely the more they are. All this goes through the store, since an owner is needed
most when the run has no quorum, as after a signal to all hosts.
"""

from __future__ import annotations

import hashlib
import math
import os
import random
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.host.process_tree import pid_space
from distroml.errors import UNDECODABLE, StoreError
from distroml.runtime.checkpoint.kept.format import OWNERS
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile, create_once

HEARTBEAT_S: Final = 3.0
SILENCE_S: Final = 7.0
"""How long an owner's file may stay the same. The takeover must end well within ``lease.EXPIRY_S``."""
WATCHES_PER_S: Final = 16
"""How many hosts of a large run begin to watch the owner's file in a second."""
POLLS_PER_S: Final = 512
"""How many looks all hosts of a large run take in a second while they wait for one file."""
FIRST_POLL_S, POLL_S = 0.05, 1.0
MAX_HESITATION_S: Final = 1.0
MAX_TRIES: Final = 3
_chance = random.SystemRandom()


class Hosts(NamedTuple):
    """The numbers of hosts with which a run may train."""

    fewest: int
    most: int


class Refusal(Struct, frozen=True):
    """Why an owner has found that its run cannot start."""

    reason: str
    exit_code: int | None = None
    """The launchers' exit code, or None if another run uses the directory."""


class Heartbeat(Struct, frozen=True, kw_only=True):
    """The file that a run's owner keeps rewriting. In release 0.5.0, each host had one."""

    run: str
    host: str
    machine: str
    """What the processes that can see ``pid`` have in common."""
    pid: int
    count: int
    holder: str = ""
    """A random text, which tells a host whether the file is still its own."""
    generation: int = 0
    """The newest generation of the job that the owners have known."""
    refusal: Refusal | None = None


class Term(NamedTuple):
    """One host's time as the owner."""

    number: int
    beat: Heartbeat | None
    """Its file, unless that cannot be decoded."""


class Ownership:
    """One host's part in giving its run an owner, from ``start`` until ``close``. Methods raise ``StoreError``.

    Args:
        run: an identifier that all hosts of the run have, and no other run.
        before_write: is called in any thread before the owner's file is written.
    """

    def __init__(
        self, store: CheckpointStore, run: str, hosts: Hosts, before_write: Callable[[], None]
    ) -> None:
        self._store, self._hosts, self._before_write = store, hosts, before_write
        self._prefix = f"{OWNERS}/{tag_of_run(run)}-"
        self.beat = Heartbeat(
            run=run,
            host=socket.gethostname(),
            machine=pid_space(),
            pid=os.getpid(),
            count=0,
            holder=secrets.token_hex(8),
        )
        self._term = 0
        """The number of this host's term, or 0."""
        self._changing, self._is_closed = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._beat_or_watch, name="lease", daemon=True)

    @property
    def is_owner(self) -> bool:
        """Whether this host was the owner when it last looked."""
        return self._term > 0

    def start(self) -> None:
        self._thread.start()

    def confirm(self) -> bool:
        """Ask the store whether this host is still the owner."""
        with self._changing:
            return self._confirm()

    def take(self, generation: int) -> bool:
        """Become the owner, unless the present one knows a newer generation, and return whether this host is."""
        with self._changing:
            self._learn(generation)
            for _ in range(MAX_TRIES):
                if self._confirm():
                    break
                present = self.present()
                if present and present.beat and present.beat.generation > generation:
                    break
                if self._succeed(present):
                    break
        return self.is_owner

    def take_if_vacant(self) -> bool:
        """Become the owner if the run has none, and return whether this host is."""
        if not (self.is_owner or self._terms()):
            hesitate(self._hosts.most)
            self._take_from(None)
        return self.is_owner

    def present(self) -> Term | None:
        """Return the newest term, whose owner may be lost."""
        for _ in range(MAX_TRIES):
            with suppress(MissingFile):  # a successor has deleted it
                return self._read(terms[-1]) if (terms := self._terms()) else None
        return None

    def refuse(self, refusal: Refusal) -> None:
        """Tell the other hosts that the run does not start. The owner's file then outlasts ``close``."""
        with self._changing, suppress(StoreError):  # the next owner finds the same reason
            self.beat = msgspec.structs.replace(self.beat, refusal=refusal)
            if self._confirm():
                self._store.put_latest(self._path(self._term), self._next_beat())
            self._term = 0

    def close(self, timeout_s: float) -> None:
        """Leave the ownership to another host."""
        self._is_closed.set()
        self._thread.join(timeout_s)
        if self.is_owner and not self._thread.is_alive():
            with suppress(StoreError), self._changing:  # else it falls silent
                if self._confirm():
                    self._store.delete(self._path(self._term))
        self._term = 0

    def _beat_or_watch(self) -> None:
        while not self._is_closed.is_set():
            try:
                self._beat() if self.is_owner else self._watch()
            except StoreError:  # the next write of a state reports it
                self._rest(HEARTBEAT_S)

    def _beat(self) -> None:
        if self._is_closed.wait(HEARTBEAT_S):
            return
        with self._changing:
            self._before_write()
            if self._confirm():
                self._store.put_latest(self._path(self._term), self._next_beat())

    def _watch(self) -> None:
        """Wait for the owner's next heartbeat, and take over if there is none."""
        mean_s = max(0.0, self._hosts.fewest / WATCHES_PER_S - 1)
        if not self._rest(mean_s * _chance.uniform(0, 2)):
            return
        seen, ends_s = self.present(), time.monotonic() + SILENCE_S
        while self._rest(HEARTBEAT_S / 2):
            try:
                if seen and (self._read(seen.number) != seen or (seen.beat and seen.beat.refusal)):
                    return
            except MissingFile:  # the owner has left, or has a successor
                seen = None
            if seen is None or time.monotonic() >= ends_s:
                self._take_from(seen)
                return

    def _rest(self, duration_s: float) -> bool:
        """Sleep, but return False early if this host becomes the owner or closes."""
        ends_s = time.monotonic() + duration_s
        while not (self.is_owner or self._is_closed.is_set()):
            if (left_s := ends_s - time.monotonic()) <= 0:
                return True
            self._is_closed.wait(min(left_s, HEARTBEAT_S / 2))
        return False

    def _take_from(self, expected: Term | None) -> None:
        with self._changing:
            if not self.is_owner and self.present() == expected:
                self._succeed(expected)

    def _succeed(self, last: Term | None) -> bool:
        if self._is_closed.is_set():
            return False
        self._learn(last.beat.generation if last and last.beat else 0)
        self._before_write()
        number = last.number + 1 if last else 1
        if create_once(self._store, self._path(number), self._next_beat()):
            # Files of earlier terms are deleted, so this one may only have been free again.
            self._term = number
            if self._confirm():
                for earlier in self._terms()[:-1]:
                    self._store.delete(self._path(earlier))
        return self.is_owner

    def _confirm(self) -> bool:
        if self.is_owner:
            present = self.present()
            if not (present and present.beat and present.beat.holder == self.beat.holder):
                number, self._term = self._term, 0
                if present and present.number > number:  # a late heartbeat may have restored it
                    self._store.delete(self._path(number))
        return self.is_owner

    def _learn(self, generation: int) -> None:
        newest = max(generation, self.beat.generation)
        self.beat = msgspec.structs.replace(self.beat, generation=newest)

    def _next_beat(self) -> bytes:
        self.beat = msgspec.structs.replace(self.beat, count=self.beat.count + 1)
        return msgspec.json.encode(self.beat)

    def _terms(self) -> list[int]:
        pattern = re.compile(rf"{self._prefix}(\d+)\.json")
        matches = filter(None, map(pattern.fullmatch, self._store.list(OWNERS)))
        return sorted(int(match[1]) for match in matches)

    def _read(self, number: int) -> Term:
        return Term(number, heartbeat_in(self._store, self._path(number)))

    def _path(self, term: int) -> str:
        return f"{self._prefix}{term}.json"


def heartbeat_in(store: CheckpointStore, path: str) -> Heartbeat | None:
    """Read a heartbeat, or raise ``MissingFile``. Without hard links, a crash can leave an empty file, which is None."""
    with suppress(*UNDECODABLE):
        return decode_json(store.read(path), type=Heartbeat)
    return None


def tag_of_run(run: str) -> str:
    """Return the text by which the names of a run's files are known."""
    return hashlib.sha256(run.encode()).hexdigest()[:16]


def hesitate(rivals: float) -> None:
    """Sleep before trying to create a file that so many hosts may want to create.

    Short sleeps are exponentially rare, so a few hosts try, and the others find the file.
    """
    if rivals > 1:
        share = max(0.0, 1 + math.log(1 - _chance.random(), rivals))
        time.sleep(share * min(MAX_HESITATION_S, rivals / 32))


def poll_s(hosts: int, waited_s: float) -> float:
    """Return the pause before a host's next look for a file for which so many hosts wait."""
    return max(hosts / POLLS_PER_S, min(POLL_S, FIRST_POLL_S + waited_s / 4))
