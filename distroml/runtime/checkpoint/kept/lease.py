"""Exclusive use of a state directory by one run, and the record of how that run has ended.

Each run takes the next number by creating a file, which only one can. Each of its hosts keeps rewriting another file.
A new run takes over once none of those changes any more, so no clocks are compared.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.host.process_tree import pid_space, state_of
from distroml.errors import UNDECODABLE, Conflict, StoreError
from distroml.runtime.checkpoint.kept.format import PACKS, RUNS, STATES, states_in
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile, exists

HEARTBEAT_S: Final = 3.0
EXPIRY_S: Final = 15.0
"""How long a new run watches the files of another machine's run before it takes over."""
_CLAIM: Final = re.compile(rf"{RUNS}/(\d+)\.json")
_HOSTS: Final = f"{RUNS}/hosts"


class Claim(Struct, frozen=True, kw_only=True):
    """The file with which a run has taken its number."""

    run: str
    """The same on all hosts of the run."""
    token: str
    """A random text, which shows whether two hosts see the same directory."""


class Heartbeat(Struct, frozen=True, kw_only=True):
    """The file that one host of a run keeps rewriting."""

    run: str
    host: str
    machine: str
    """What the processes that can see ``pid`` have in common."""
    pid: int
    count: int


class Failure(Struct, frozen=True, kw_only=True):
    """The file that a failed run leaves for the next."""

    error: str
    step: int
    code: str
    """A digest of the user's code."""
    suspect_step: int | None = None
    """The step of the state that may have caused the error."""
    is_unusable: bool = False
    """Whether that state could not be loaded at all."""


class Finish(Struct, frozen=True, kw_only=True):
    """The file that a finished run leaves. That of release 0.5.0 says nothing."""

    script: str = ""
    """A digest of the script's file."""
    arguments: list[str] = []
    step: int = 0


class Lease:
    """One host's share in a run's use of a state directory. ``close`` gives it up.

    Args:
        run: an identifier that all hosts of the run have, and no other run.
        say: prints why taking the lease takes long.
        before_claim: is called with the number of the last run once that has ended. It may raise.
        on_cleared: is called in any thread if the directory has been emptied, before this run claims it again.

    Raises:
        Conflict: another run uses the directory.
        StoreError: the store has failed.
    """

    def __init__(
        self,
        store: CheckpointStore,
        run: str,
        say: Callable[[str], None],
        before_claim: Callable[[int], None] = lambda last: None,
        on_cleared: Callable[[], None] = lambda: None,
    ) -> None:
        self._store, self._run, self._say = store, run, say
        self._before_claim, self._on_cleared = before_claim, on_cleared
        self._claiming = threading.Lock()
        self.number, self.token = 0, ""
        self._path, self._count = f"{_HOSTS}/{secrets.token_hex(8)}.json", 0
        self._is_closed = threading.Event()
        self._beat()  # before the claim, or a rival would take this run for dead
        self._thread = threading.Thread(target=self._keep_beating, name="lease", daemon=True)
        self._thread.start()
        try:
            self.number, self.token = self._take()
        except BaseException:
            self.close()
            raise

    def check(self) -> None:
        """Raise ``Conflict`` if another run has taken over, as after a long suspension of this one."""
        if self._is_closed.is_set():
            raise Conflict("This host has given up the directory.")
        if exists(self._store, _claim_path(self.number + 1)) or not self._holds_claim():
            raise Conflict("Another run has taken over the directory.")

    def finish(self, finish: Finish) -> None:
        """Record that the run has finished."""
        self.check()
        self._store.put_if_absent(_finished_path(self.number), [msgspec.json.encode(finish)])

    def fail(self, failure: Failure) -> None:
        """Record that the run has failed."""
        self.check()
        self._store.put_if_absent(_failed_path(self.number), [msgspec.json.encode(failure)])

    def failure_before(self) -> Failure | None:
        """Return how the run before this one has failed, if it has."""
        with suppress(MissingFile, *UNDECODABLE):
            data = self._store.read(_failed_path(self.number - 1))
            return decode_json(data, type=Failure)
        return None

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join(EXPIRY_S)
        with suppress(StoreError):  # it expires
            self._store.delete(self._path)

    def _holds_claim(self) -> bool:
        """Return whether the run's number is still its own, after taking it again if its file has been deleted."""
        with self._claiming:
            if not exists(self._store, path := _claim_path(self.number)):
                if last_number(self._store) not in (0, self.number):
                    return False  # another run has begun in the emptied directory
                self._on_cleared()
                own = Claim(run=self._run, token=self.token)
                self._store.put_if_absent(path, [msgspec.json.encode(own)])
            claim = _claim(self._store, self.number)
        return claim is None or claim.run == self._run

    def _take(self) -> tuple[int, str]:
        store = self._store
        while True:
            states = states_in(
                store.list(STATES)
            )  # first, so that it has none of a rival that wins
            number = last_number(store)
            claim = _claim(store, number) if number else None
            if claim is not None and claim.run == self._run:
                return number, claim.token
            gone = self._await_end(claim.run) if claim else []
            self._before_claim(number)
            # A state may have come without its run's files, and this run's states must sort higher.
            number = max([number, *(state.name.run for state in states)])
            own = Claim(run=self._run, token=secrets.token_hex(16))
            if store.put_if_absent(_claim_path(number + 1), [msgspec.json.encode(own)]).created:
                for path in gone:
                    store.delete(path)
                for directory in (STATES, PACKS):
                    store.remove_orphans(directory, time.time(), 0.0)
                return number + 1, own.token

    def _await_end(self, run: str) -> list[str]:
        """Return the files of a run's hosts once all of them are known to be gone, or raise ``Conflict``."""
        first = self._heartbeats(run)
        elsewhere = {path for path, beat in first.items() if beat.machine != pid_space()}
        watched = elsewhere | {path for path in first if state_of(first[path].pid) not in ("", "Z")}
        if watched:
            self._say(f"waiting up to {EXPIRY_S:g} s to see whether an earlier run still uses --state-dir")  # fmt: skip
        deadline_s = time.monotonic() + EXPIRY_S
        while watched and time.monotonic() < deadline_s:
            time.sleep(HEARTBEAT_S / 6)
            now = self._heartbeats(run)
            for path, beat in now.items():
                if beat != first.get(path):
                    raise Conflict(f"another run uses it, with pid {beat.pid} on {beat.host}.")
            watched &= now.keys()
        return list(first)

    def _heartbeats(self, run: str) -> dict[str, Heartbeat]:
        found = {}
        for path in self._store.list(_HOSTS):
            with suppress(MissingFile, *UNDECODABLE):
                found[path] = decode_json(self._store.read(path), type=Heartbeat)
        return {path: beat for path, beat in found.items() if beat.run == run}

    def _keep_beating(self) -> None:
        while not self._is_closed.wait(HEARTBEAT_S):
            with suppress(StoreError):  # the next write of a state reports it
                if self.token:
                    self._holds_claim()
                self._beat()

    def _beat(self) -> None:
        self._count += 1
        beat = Heartbeat(
            run=self._run,
            host=socket.gethostname(),
            machine=pid_space(),
            pid=os.getpid(),
            count=self._count,
        )
        self._store.put_latest(self._path, msgspec.json.encode(beat))


def finish_of(store: CheckpointStore) -> Finish | None:
    """Return how the last run in the directory has finished, if it has."""
    try:
        return decode_json(store.read(_finished_path(last_number(store))), type=Finish)
    except MissingFile:
        return None
    except UNDECODABLE:
        return Finish()


def last_number(store: CheckpointStore) -> int:
    """Return the number of the last run in the directory, or 0."""
    matches = filter(None, map(_CLAIM.fullmatch, store.list(RUNS)))
    return max((int(match[1]) for match in matches), default=0)


def _claim(store: CheckpointStore, number: int) -> Claim | None:
    with suppress(*UNDECODABLE):  # without hard links, a crash can leave an empty file
        return decode_json(store.read(_claim_path(number)), type=Claim)
    return None


def _claim_path(number: int) -> str:
    return f"{RUNS}/{number:04}.json"


def _finished_path(number: int) -> str:
    return f"{RUNS}/{number:04}.finished"


def _failed_path(number: int) -> str:
    return f"{RUNS}/{number:04}.failed"
