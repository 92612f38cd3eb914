"""The rendezvous addresses that a rank offers in a generation.

Rank 0's worker, not its script, hosts torch's store, so it stays available whichever rank exits first. Every rank also
has a port of its own, for frameworks that run their own server: the worker reserves it, and lets its script listen
there.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.model.layout.obstacles import Obstacle, one_of
from distroml.runtime.control.messages import Join
from distroml.runtime.script.worker.processes.file_server import FileServer
from distroml.runtime.script.worker.processes.store.server import BACKLOG, StoreServer
from distroml.runtime.script.worker.progress.tracker import Saves
from distroml.runtime.workspace.workdir.layout import RunDirectory


class LastStart(Struct, frozen=True, array_like=True):
    """A worker's record of how its script ended in the previous generation."""

    error: str = ""
    """The type of the last error that the script itself caused, in any generation."""
    failed_at_start: bool = False
    """Whether the script failed before its first step, with a different error type than last time."""
    lacked_save: bool = False
    """Whether the script was told to resume, had no known checkpoint, and failed on a missing file."""
    given_up: Obstacle | None = None
    """The reason why a recovery in place failed, which forces all scripts to restart."""
    step: int = 0
    """The step after which ``error`` occurred."""
    is_again: bool = False
    """Whether the script failed with the error of the failure before, and at no later step."""
    has_raised: bool = False
    """Whether the script itself caused the end of that generation."""
    hides_files: bool = False
    """Whether the next start's setup is not to see the run's own files."""
    needs_files: bool = False
    """Whether hiding them has not helped."""


class Offer(Struct, frozen=True, array_like=True):
    """The addresses and script status that each rank publishes at the start of a generation."""

    address: str
    """The ``host:port`` reserved for this rank."""
    store: str
    """The address of torch's store; empty if this worker does not host it."""
    saves: Saves
    """The script checkpoints that this rank knows of."""
    survivor: bool
    """Whether the rank's script is still running from an earlier generation."""
    last_start: LastStart
    local_rank: int = 0
    """The local rank that the script was started with."""
    holds_state: bool = False
    """Whether the rank's script holds the training state for a recovery in place."""
    files: str = ""
    """The ``KEY@HOST:PORT`` of this worker's file server, or an empty string if it runs none."""
    has_fallen_back: bool = False
    """Whether the rank's last script had disabled recovery in place."""
    role: int = 0
    """The checksum of the ``--role`` with which ``distroml-run`` was started on the rank's host."""
    has_arenas: bool = False
    """Whether the rank's node may hold memory snapshots."""
    compiled: dict[int, int] = {}
    """The size of each rank's list of compiled files that the worker's file server has."""
    is_warm: bool = False
    """Whether the rank has a survivor of a loop, or a process that has rehearsed it."""
    is_held: bool = False
    """Whether it has such a survivor."""
    objection: Obstacle | None = None
    """Why all ranks of a loop must restart nevertheless."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Offer:
        return decode_json(data, type=cls)


class RankEndpoints:
    """A rank's endpoints in one generation: a reserved port, and optionally torch's store and a file server.

    Args:
        host: the address at which other nodes reach this one.
        store_at: the host and port that the user chose for the store. If they are unavailable, others are used.
        serves: the run whose files are served to other nodes.
    """

    def __init__(
        self,
        host: str,
        *,
        keeps_store: bool,
        store_at: tuple[str, int] | None = None,
        serves: RunDirectory | None = None,
    ) -> None:
        self._host = _bracketed(host)
        self._reserved = _reserve(host)
        self._store: StoreServer | None = None
        self._store_address = ""
        if keeps_store:
            store_host, listener = _listen(host, store_at)
            self._store = StoreServer(listener)
            self._store_address = f"{_bracketed(store_host)}:{self._store.port}"
        self._files = FileServer(_listen(host, None)[1], serves) if serves else None

    @property
    def has_outdated_store(self) -> bool:
        """Whether the script's torch has turned out to be too new for the worker's store."""
        return self._store is not None and self._store.is_outdated

    def offer(self, saves: Saves, survivor: bool, last_start: LastStart) -> Offer:
        address = f"{self._host}:{self._reserved.getsockname()[1]}"
        files = f"{self._files.key}@{self._host}:{self._files.port}" if self._files else ""
        return Offer(address, self._store_address, saves, survivor, last_start, files=files)

    def close(self) -> None:
        """Release the reserved port and stop the servers."""
        self._reserved.close()
        for server in (self._store, self._files):
            if server is not None:
                server.close()


def _listen(host: str, preferred: tuple[str, int] | None) -> tuple[str, socket.socket]:
    """Return a listener, and the host name under which it is offered."""
    for name, port in (preferred, (preferred[0], 0)) if preferred else ():
        with contextlib.suppress(OSError):
            return name, socket.create_server((name, port), family=_family(name), backlog=BACKLOG)
    return host, socket.create_server((host, 0), family=_family(host), backlog=BACKLOG)


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _reserve(host: str) -> socket.socket:
    """Reserve a port, in a way that still lets a server of the same user listen on it."""
    reserved = socket.socket(_family(host), socket.SOCK_STREAM)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind((host, 0))
    return reserved


def _family(host: str) -> socket.AddressFamily:
    return socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][0]


def given_up(join: Join, offers: Iterable[Offer]) -> Obstacle | None:
    """Return why a worker, or else the coordinator, has given up the last recovery, if one has."""
    known = one_of(offer.last_start.given_up for offer in offers)
    return known or (Obstacle(join.given_up, code=join.obstacle) if join.given_up else None)
