"""One rank's connection to the process that writes its state."""

from __future__ import annotations

import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.script.inside.restore.rollback.arenas.keepers import short_path
from distroml.runtime.script.inside.restore.rollback.kept import wire
from distroml.runtime.script.inside.restore.rollback.kept.requests import Requests
from distroml.runtime.script.inside.restore.rollback.kept.signals import Signals, shield_loaders
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots

QUIET_S: Final = 300.0
"""How long no snapshot is taken after a signal. It could hold the script's decision to stop, which a resume would obey."""
SIGNAL_S: Final = 2.0
"""How long a rank stays at the boundary of its last snapshot for the signal that was announced."""


def connect(rank_info: RankInfo, snapshots: Snapshots, peers: Peers) -> Keeping | None:
    """Return this rank's ``Keeping``, or None on all ranks unless each has a writer."""
    connection, terms = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET), None
    connection.settimeout(None)  # the script may have set a default
    if path := os.environ.get(wire.SOCKET_VARIABLE):
        with suppress(OSError), short_path(Path(path).parent) as short:
            connection.connect(f"{short}/{Path(path).name}")
            wire.send(
                connection, wire.Hello(rank_info.generation, rank_info.rank), snapshots.descriptors
            )
            terms, _ = wire.receive(connection, wire.Terms)
    if peers.agree(terms is not None, all) and terms is not None:
        return Keeping(connection, terms, snapshots, peers)
    connection.close()
    return None


class Keeping:
    """Takes the snapshots that any host's writer or any rank's signal asks for, and holds them while they are written.

    Args:
        peers: all ranks, for calls from the script's thread.
    """

    def __init__(
        self, connection: socket.socket, terms: wire.Terms, snapshots: Snapshots, peers: Peers
    ) -> None:
        self.terms, self._connection = terms, connection
        self._snapshots, self._peers = snapshots, peers
        self._is_training = self._is_broken = False
        self._is_late = False
        """Whether a signal may have reached the script before the snapshot that was meant to precede it."""
        self._quiet_until_s: float | None = None
        self._signalled: queue.SimpleQueue[bool] = queue.SimpleQueue()
        """True for each signal that is held, and False at the end."""
        self._is_fetched, self._has_ended = threading.Event(), threading.Event()
        self._wait_s = 0.0
        self._signals = Signals(self._on_signal)
        self._requests = Requests(snapshots.network, self._on_break)
        threading.Thread(target=self._listen, name="distroml-keeping", daemon=True).start()
        if terms.holds_signals:
            threading.Thread(target=self._limit_waits, name="distroml-signals", daemon=True).start()
            shield_loaders(terms.patience_s)

    def fetch(self) -> None:
        """Wait until the state directory has this rank's files."""
        if self.terms.must_fetch and not self._is_fetched.is_set():
            self._send(wire.Fetch())
            self._is_fetched.wait()

    def announce_start(self, step: int | None, code: str, state: State | None) -> None:
        self._send(wire.Resumed(step, code, state))

    def have_written(self) -> None:
        """Hand the newest snapshot to the writer, although it has not asked."""
        self._send(wire.Pinned(self._snapshots.pin(), False))

    def begin(self) -> None:
        """Announce that step boundaries will follow, at which signals then take effect."""
        if self._is_broken:
            return
        if self.terms.holds_signals and self._quiet_until_s is None and not self._is_late:
            self._signals.watch()
        if not self._is_training:
            self._is_training = True
            self._send(wire.Training(True))

    def pass_boundary(self, take: Callable[[], None]) -> bool:
        """Call ``take`` if a snapshot was agreed for this boundary, and return whether none may be taken here otherwise.

        All ranks call this at each place where a snapshot could be taken, and get the same result.
        """
        self.begin()
        target = self._requests.pass_boundary()
        if self._quiet_until_s is not None:
            is_quiet = self._peers.agree(time.monotonic() < self._quiet_until_s, any)
            self._quiet_until_s = self._quiet_until_s if is_quiet else None
        if target is None:
            return self._quiet_until_s is not None
        is_late, self._is_late = self._peers.agree(self._is_late, any), False
        if self._quiet_until_s is None and not is_late:
            take()
        if target.is_last or is_late:
            self._quiet_until_s = time.monotonic() + QUIET_S
        self._send(wire.Pinned(self._snapshots.pin(), self._quiet_until_s is not None))
        if self._quiet_until_s is not None:
            self._has_ended.wait(self._wait_s)
            self._signals.await_one(SIGNAL_S)
            self._signals.release()
        return True

    def end(self) -> None:
        """Announce that no step boundary is to be expected, and let signals take effect at once."""
        self._is_training, self._wait_s = False, 0.0
        self._has_ended.set()
        try:
            self._signals.release()
        finally:
            self._send(wire.Training(False))

    def close(self) -> None:
        """Hang up on the writer, which keeps its hold on the arenas."""
        self._on_break()
        self._signalled.put(False)
        with self._connection, suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)  # wakes the thread that listens

    def _on_signal(self) -> None:
        self._requests.ask(is_last=True)
        self._signalled.put(True)

    def _on_break(self) -> None:
        self._is_broken = True
        self.end()

    def _limit_waits(self) -> None:
        while self._signalled.get():
            time.sleep(self.terms.patience_s)
            if self._quiet_until_s is None:
                self._withdraw()

    def _withdraw(self) -> None:
        self._is_late = True
        self.end()

    def _listen(self) -> None:
        with suppress(OSError):
            while True:
                match wire.receive(self._connection, wire.FromWriter)[0]:
                    case wire.Request(is_last, wait_s):
                        if wait_s and not self._is_broken:
                            self._has_ended.clear()
                            self._wait_s = wait_s
                        self._requests.ask(is_last=is_last)
                    case wire.Withdrawn():
                        self._withdraw()
                    case wire.Released(label):
                        self._snapshots.release(label)
                    case wire.Fetched():
                        self._is_fetched.set()
        self._is_fetched.set()

    def _send(self, message: wire.FromRank) -> None:
        with suppress(OSError):  # the script ends with its writer
            wire.send(self._connection, message)
