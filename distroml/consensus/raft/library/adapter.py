"""Replacements for PySyncObj's clock, randomness, sockets and files, and a check of its source.

``adopt_library`` is the only function that patches the library's module. The replacements use the method names that the
library calls. The protocol fixes are in ``hardening``.
"""

from __future__ import annotations

import functools
import hashlib
import random
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from distroml.consensus.raft.library.bundle import bundled_first
from distroml.consensus.raft.log import FIRST_INDEX, RaftLog
from distroml.consensus.raft.messages import NO_OP
from distroml.consensus.raft.types import SafetyViolation, UnsafeLibrary

with bundled_first():
    from pysyncobj import syncobj as syncobj
    from pysyncobj.node import Node
    from pysyncobj.transport import Transport

LIBRARY_SHA256: Final = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
"""SHA-256 of pysyncobj/syncobj.py in version 0.3.17."""


def check_library(path: Path | None = None) -> None:
    """Raise UnsafeLibrary unless PySyncObj is exactly the source that `hardening` was written for."""
    source = Path(path or syncobj.__file__)
    digest = hashlib.sha256(source.read_bytes()).hexdigest()
    if digest != LIBRARY_SHA256:
        raise UnsafeLibrary(
            f"{source} has SHA-256 {digest}, expected {LIBRARY_SHA256}: it is not the PySyncObj "
            "0.3.17 whose hazards are fixed here, and running it could lose acknowledged state. "
            "Install pysyncobj==0.3.17"
        )


class _Ambient(threading.local):
    """The clock and random generator of the Raft core that is currently running in this thread."""

    now: float = 0.0
    rng: random.Random = random.Random(0)


ambient = _Ambient()
"""Set by ``HardenedRaft.begin`` before each input."""


class _AmbientRandom:
    """A replacement for the `random` module inside the library."""

    def random(self) -> float:
        return ambient.rng.random()


class _NoPoller:
    """A no-op replacement for the library's poller, since the library has no sockets here."""

    def subscribe(self, *_: object) -> None: ...
    def unsubscribe(self, *_: object) -> None: ...
    def poll(self, _timeout_s: float) -> None: ...


@functools.cache
def adopt_library() -> None:
    """Verify the library's source, then patch its clock, randomness, poller and journal."""
    check_library()
    syncobj.monotonicTime = lambda: ambient.now
    syncobj.random = _AmbientRandom()
    syncobj.createPoller = lambda _kind: _NoPoller()
    syncobj.createJournal = lambda journal: journal


class Peer(Node):  # type: ignore[misc]
    """A voter or learner, represented as one of the library's nodes.

    It compares by identity and stores its name in a plain attribute, because both are used several times per message.
    Broadcasts follow the order of `others`, never that of a set.
    """

    id = ""
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __init__(self, name: str) -> None:
        super().__init__(name)
        object.__setattr__(self, "id", name)  # the library's class makes it a property


class Journal(RaftLog):
    """Adapts our log to the library's journal interface."""

    def __getitem__(self, key: Any) -> Any:
        return self.entries[key]

    def __len__(self) -> int:
        return len(self.entries)

    no_op: bytes = NO_OP
    """The command that replaces a new leader's no-op. A cluster's first no-op names its founders."""

    def add(self, command: bytes, index: int, term: int) -> None:
        self.append(self.no_op if command == NO_OP else command, index, term)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self.vote

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802
        self.set_term(term, vote)

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return FIRST_INDEX  # Raft needs no durable commit index

    def setRaftCommitIndex(self, _index: int) -> None: ...  # noqa: N802
    def onOneSecondTimer(self) -> None: ...  # noqa: N802


class Outbox(Transport):  # type: ignore[misc]
    """A transport that passes the library's vote grants to a callback and rejects other messages."""

    def __init__(self, grant: Callable[[Any, int], None]) -> None:
        super().__init__(None, None, None)
        self._grant = grant

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        if message["type"] != "response_vote":
            raise SafetyViolation(f"the library sent a {message['type']!r} past its override")
        self._grant(node, message["term"])
        return True
