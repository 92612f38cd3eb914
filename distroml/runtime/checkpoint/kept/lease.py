"""Exclusive use of a state directory by one run, and the record of how that run has ended.

Each run takes the next number by creating a file, which only one can. Its owner does that for all its hosts, and keeps
rewriting another file. A new run takes over once that no longer changes, so no clocks are compared. It need not wait
if all hosts of the last run are known to have left.
"""

from __future__ import annotations

import re
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.host.process_tree import pid_space, state_of
from distroml.errors import UNDECODABLE, Conflict, StoreError
from distroml.runtime.checkpoint.kept import ownership
from distroml.runtime.checkpoint.kept.format import (
    HOSTS,
    OWNERS,
    PACKS,
    RUNS,
    STATES,
    State,
    states_in,
)
from distroml.runtime.checkpoint.kept.ownership import Heartbeat, Hosts, Ownership, Refusal
from distroml.runtime.storage.stores.interface import (
    CheckpointStore,
    MissingFile,
    ProbingStore,
    create_once,
    exists,
)

EXPIRY_S: Final = 15.0
"""How long a new run watches the files of another machine's run before it takes over."""
_CLAIM: Final = re.compile(rf"{RUNS}/(\d+)\.json")


class Start(Struct, frozen=True, kw_only=True):
    """What a run's owner has found in the directory, so that no other host has to look."""

    state: State | None = None
    """The newest state that can be used."""
    branched_run: int | None = None
    """The run number of the state that was copied into the directory, if there is one."""


class Claim(Struct, frozen=True, kw_only=True):
    """The file with which a run has taken its number."""

    run: str
    """The same on all hosts of the run."""
    token: str
    """A random text, which shows whether two hosts see the same directory."""
    start: Start = Start()
    findings: str = ""
    """The result of probing the store."""


class Refused(Exception):
    """The run's owner has found that it cannot start. All its hosts raise this."""

    def __init__(self, exit_code: int, reason: str) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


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
        before_claim: is called on the owner with the number of the last run, once that has ended. It may raise ``Refused``.
        on_cleared: is called in any thread if the directory has been emptied, before this run claims it again.
        hosts: is None if no other host can join the run.

    Raises:
        Conflict: another run uses the directory.
        Refused: ``before_claim`` has raised it on some host.
        StoreError: the store has failed.
    """

    def __init__(
        self,
        store: CheckpointStore,
        run: str,
        say: Callable[[str], None],
        before_claim: Callable[[int], Start] = lambda last: Start(),
        on_cleared: Callable[[], None] = lambda: None,
        hosts: Hosts | None = None,
    ) -> None:
        self._store, self._run, self._say = store, run, say
        self._before_claim, self._on_cleared = before_claim, on_cleared
        self._claiming = threading.Lock()
        self._hosts, self._is_closed = hosts or Hosts(1, 1), False
        self.number, self._claim = 0, Claim(run=run, token="")
        self.ownership = Ownership(store, run, self._hosts, self._keep_claim)
        self._presence = f"{_hosts_of(run)}/{self.ownership.beat.holder}.json" if hosts else ""
        if isinstance(store, ProbingStore):
            store.adopt("")
        if self._presence:  # before the claim, or a rival would take this run for dead
            store.put_latest(self._presence, msgspec.json.encode(self.ownership.beat))
        try:
            self._join()
        except BaseException:
            self.close()
            raise
        if isinstance(store, ProbingStore):
            store.adopt(self._claim.findings)

    @property
    def token(self) -> str:
        return self._claim.token

    @property
    def start(self) -> Start:
        return self._claim.start

    def check(self) -> None:
        """Raise ``Conflict`` if another run has taken over, as after a long suspension of this one."""
        if self._is_closed:
            raise Conflict("This host has given up the directory.")
        if exists(self._store, _claim_path(self.number + 1)) or not self._holds_claim():
            raise Conflict("Another run has taken over the directory.")

    def check_owner(self) -> None:
        """Do as ``check`` does, and also raise ``Conflict`` unless this host is the owner."""
        self.check()
        if not self.ownership.confirm():
            raise Conflict("Another host has taken over the directory.")

    def finish(self, finish: Finish) -> None:
        """Record that the run has finished."""
        self._record(_finished_path(self.number), finish)

    def fail(self, failure: Failure) -> None:
        """Record that the run has failed."""
        self._record(_failed_path(self.number), failure)

    def failure_before(self) -> Failure | None:
        """Return how the run before this one has failed, if it has."""
        with suppress(MissingFile, *UNDECODABLE):
            data = self._store.read(_failed_path(self.number - 1))
            return decode_json(data, type=Failure)
        return None

    def close(self) -> None:
        self._is_closed = True
        self.ownership.close(EXPIRY_S)
        if self._presence:
            with suppress(StoreError):  # the next run waits a little longer
                self._store.delete(self._presence)

    def _record(self, path: str, outcome: Finish | Failure) -> None:
        """Create a file that every host stands ready to write, since the owner may be lost."""
        if not self.ownership.is_owner:
            ownership.hesitate(self._hosts.most)
        self.check()
        create_once(self._store, path, msgspec.json.encode(outcome))

    def _keep_claim(self) -> None:
        if self.number:
            self._holds_claim()

    def _holds_claim(self) -> bool:
        """Return whether the run's number is still its own, after taking it again if its file has been deleted."""
        with self._claiming:
            try:
                claim = _claim(self._store, self.number)
            except MissingFile:
                if last_number(self._store) not in (0, self.number):
                    return False  # another run has begun in the emptied directory
                self._on_cleared()
                create_once(self._store, _claim_path(self.number), msgspec.json.encode(self._claim))
                claim = _claim(self._store, self.number)
        return claim is None or claim.run == self._run

    def _join(self) -> None:
        """Learn the run's number from its owner, or take one as the owner."""
        began_s, has_said = time.monotonic(), False
        self.ownership.start()
        while not self._adopt(last_number(self._store)):
            present = self.ownership.present()
            if refusal := present and present.beat and present.beat.refusal:
                code, reason = refusal.exit_code, refusal.reason
                raise Conflict(reason) if code is None else Refused(code, reason)
            if self.ownership.is_owner or (present is None and self.ownership.take_if_vacant()):
                self._take_for_all()
                continue
            waited_s = time.monotonic() - began_s
            if present and present.beat and waited_s > 2 * EXPIRY_S and not has_said:
                has_said = True
                self._say(f"waiting for {present.beat.host}, which prepares --state-dir for all hosts")  # fmt: skip
            time.sleep(ownership.poll_s(self._hosts.most, waited_s))

    def _adopt(self, number: int) -> bool:
        """Return whether a number is this run's, and go by its file if so."""
        claim = _claim(self._store, number) if number else None
        if claim is not None and claim.run == self._run:
            self._claim, self.number = claim, number
        return self.number > 0

    def _take_for_all(self) -> None:
        try:
            self._take()
        except (Conflict, Refused) as error:
            if self._presence:
                is_own = isinstance(error, Refused)
                self.ownership.refuse(Refusal(str(error), error.exit_code if is_own else None))
            raise

    def _take(self) -> None:
        """Try to take the next number, which a rival may get first."""
        store = self._store
        states = states_in(store.list(STATES))  # first, so that it has none of a rival that wins
        if self._adopt(number := last_number(store)):
            return
        last = _claim(store, number) if number else None
        gone = self._await_end(last.run) if last else []
        start = self._before_claim(number)
        store.health()
        findings = store.findings() if isinstance(store, ProbingStore) else ""
        own = Claim(run=self._run, token=secrets.token_hex(16), start=start, findings=findings)
        # A state may have come without its run's files, and this run's states must sort higher.
        number = 1 + max([number, *(state.name.run for state in states)])
        if store.put_if_absent(_claim_path(number), [msgspec.json.encode(own)]).created:
            refused = [path for path, beat in self._heartbeats().items() if beat.refusal]
            for path in (*gone, *refused):
                store.delete(path)
            for directory in (STATES, PACKS):
                store.remove_orphans(directory, time.time(), 0.0)

    def _await_end(self, run: str) -> list[str]:
        """Return the files of a run's hosts once all of them are known to be gone, or raise ``Conflict``."""
        first = self._heartbeats(run)
        if witness := self._maybe_alive(run):
            self._say(f"waiting up to {EXPIRY_S:g} s to see whether an earlier run still uses --state-dir")  # fmt: skip
        deadline_s = time.monotonic() + EXPIRY_S
        while witness and time.monotonic() < deadline_s:
            time.sleep(ownership.HEARTBEAT_S / 6)
            for path, beat in self._heartbeats(run).items():
                if beat != first.get(path):
                    raise Conflict(f"another run uses it, with pid {beat.pid} on {beat.host}.")
            if not exists(self._store, witness):
                witness = self._maybe_alive(run)
        return [*first, _hosts_of(run)]

    def _maybe_alive(self, run: str) -> str:
        """Return the file of some host of a run whose end is not known, or an empty string."""
        for path in chain(self._store.list(OWNERS), self._store.list(_hosts_of(run))):
            with suppress(MissingFile):
                beat = ownership.heartbeat_in(self._store, path)
                if beat is None or beat.run != run:
                    continue
                if beat.machine != pid_space() or state_of(beat.pid) not in ("", "Z"):
                    return path
        return ""

    def _heartbeats(self, run: str | None = None) -> dict[str, Heartbeat]:
        """Return the files of a run's owners, or of all."""
        found = {}
        for path in self._store.list(OWNERS):
            with suppress(MissingFile):
                if (beat := ownership.heartbeat_in(self._store, path)) and run in (None, beat.run):
                    found[path] = beat
        return found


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


def _hosts_of(run: str) -> str:
    return f"{HOSTS}/{ownership.tag_of_run(run)}"


def _claim_path(number: int) -> str:
    return f"{RUNS}/{number:04}.json"


def _finished_path(number: int) -> str:
    return f"{RUNS}/{number:04}.finished"


def _failed_path(number: int) -> str:
    return f"{RUNS}/{number:04}.failed"
