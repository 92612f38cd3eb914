"""The messages between a rank and the process that writes its state (``worker.memory.listener``)."""

from __future__ import annotations

import socket
from array import array
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.checkpoint.kept.lease import Failure
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.restore.rollback.arenas import keepers
from distroml.runtime.script.inside.restore.rollback.plans import Label

SOCKET: Final = "state.sock"
SOCKET_VARIABLE: Final = line.STATE_SOCKET
"""The variable with the path of the writer's socket. Without it, no state is kept."""


class Hello(Struct, frozen=True, tag=True):
    """A rank's first message. The descriptors of its node's arenas come with it."""

    generation: int
    rank: int


class Training(Struct, frozen=True, tag=True):
    """Whether the rank can take a snapshot at its next step."""

    is_training: bool


class Pinned(Struct, frozen=True, tag=True):
    """The answer to a request, from any host. The ranks hold this snapshot until it is ``Released``."""

    label: Label | None
    is_last: bool


class Resumed(Struct, frozen=True, tag=True):
    """Where a start begins."""

    step: int | None
    """The step of the snapshot that it has selected, if any."""
    code: str
    """A digest of the user's code."""
    state: State | None = None
    """The kept state from which the snapshot was loaded, and which the ranks have thereby verified."""


class Fetch(Struct, frozen=True, tag=True):
    """A request to put this rank's files into the state directory."""


class Fetched(Struct, frozen=True, tag=True):
    """The answer to ``Fetch``, whether or not that has succeeded."""


class Terms(Struct, frozen=True, tag=True, kw_only=True):
    """The writer's answer to ``Hello``."""

    place: str
    """The path or URL of the state directory."""
    run: int = 0
    """The number of this run among those that have used it."""
    token: str = ""
    """A text that is the same on all hosts that see the same directory."""
    patience_s: float
    """How long a signal may wait for the end of a step."""
    holds_signals: bool = False
    """Whether signals may reach the ranks without a request before them."""
    only_on_request: bool = False
    """Whether ranks that recover in place take no snapshot before a ``Request``, since they need none themselves."""
    accepts_changes: bool = False
    """Whether the user has confirmed that the run differs from the one that kept the state."""
    branched_run: int | None = None
    """The run number of the state that was copied here from another directory, if there is one."""
    must_fetch: bool = False
    """Whether the state is stored elsewhere, and is brought to ``place`` only for ranks that need it."""
    failure: Failure | None = None
    """How the run before this one has failed, if it has."""


class Request(Struct, frozen=True, tag=True):
    """A request for a snapshot at the next step."""

    is_last: bool
    """Whether the script is about to get a signal."""
    wait_s: float = 0.0
    """How long it should stay at that step's boundary, unless a rank ends or ``Withdrawn`` follows."""


class Withdrawn(Struct, frozen=True, tag=True):
    """The end of the writer's patience: a signal follows, and must not wait."""


class Released(Struct, frozen=True, tag=True):
    """The writer no longer needs this snapshot, or any earlier one."""

    label: Label


FromRank = Hello | Fetch | Resumed | Training | Pinned
FromWriter = Terms | Fetched | Request | Withdrawn | Released


def send(connection: socket.socket, message: object, files: Sequence[int] = ()) -> None:
    """Send a message, or raise ``OSError``. It never waits, not even for a frozen process whose buffer is full."""
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", files))] if files else []
    flags = socket.MSG_NOSIGNAL | socket.MSG_DONTWAIT
    connection.sendmsg([msgspec.msgpack.encode(message)], rights, flags)


def receive(connection: socket.socket, kind: Any) -> tuple[Any, list[int]]:
    """Return the next message and its descriptors, or raise ``OSError`` once the other end is gone."""
    data, files = keepers.receive(connection)
    if not data:
        raise ConnectionResetError("it has hung up")
    return decode_msgpack(data, type=kind), files
