"""The server through which a writer of kept states asks ranks for snapshots, and gets hold of their arenas."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.arenas.keepers import close, short_path
from distroml.runtime.script.inside.restore.rollback.kept import wire
from distroml.runtime.script.inside.restore.rollback.plans import Label

WITHDRAWAL_S: Final = 1.0
"""How long the ranks get to stop holding signals."""


class Node(NamedTuple):
    """What the newest ranks of a node have handed over."""

    generation: int
    ranks: frozenset[int]
    arenas: list[Arena]


class Listener:
    """A background server at ``path`` for the ranks of one node. Any thread may call it.

    Args:
        on_pinned: is called with a snapshot that the ranks hold until ``release``, once for each rank.
        fetch: fills the state directory for a rank, if the terms say that it must be.
    """

    def __init__(
        self,
        path: Path,
        terms: wire.Terms,
        on_pinned: Callable[[Label], None],
        fetch: Callable[[], None] = lambda: None,
    ) -> None:
        self.terms, self._on_pinned, self._fetch = terms, on_pinned, fetch
        self._changed = threading.Condition()
        self._training: dict[socket.socket, bool] = {}
        self._answers = 0
        self.node = Node(0, frozenset(), [])
        self.resumed: wire.Resumed | None = None
        """Where the first ranks of this node began."""
        self.is_ending = False
        """Whether the ranks have last answered that a signal is about to end them."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with short_path(path.parent) as short:
            self._socket.bind(f"{short}/{path.name}")
        self._socket.listen(socket.SOMAXCONN)
        threading.Thread(target=self._accept, name="state-listener", daemon=True).start()

    @property
    def is_training(self) -> bool:
        """Whether a rank is in a loop that takes snapshots."""
        with self._changed:
            return any(self._training.values())

    def ask(self, timeout_s: float, *, is_last: bool = False) -> bool:
        """Have the ranks take a snapshot at their next step, and return whether they have answered in time.

        With ``is_last``, a signal may follow at once, and the ranks take no more snapshots.
        """
        with self._changed:
            before = self._answers

            def has_answered() -> bool:
                return self.is_ending if is_last else self._answers > before

            if not has_answered():
                self._send(wire.Request(is_last))
                self._changed.wait_for(lambda: has_answered() or not self.is_training, timeout_s)
            if is_last and not has_answered():
                self.withdraw()
            return has_answered()

    def await_last(self, timeout_s: float) -> bool:
        """Wait for the answer to ``request_last``, and return whether there is nothing more to wait for."""
        with self._changed:
            return self._changed.wait_for(lambda: self.is_ending or not self.is_training, timeout_s)

    def request_last(self, wait_s: float = 0.0) -> None:
        """Begin what ``ask`` does with ``is_last``, for a caller that has other work meanwhile."""
        with self._changed:
            self._send(wire.Request(True, wait_s))

    def withdraw(self) -> None:
        """Let signals take effect on the ranks at once, without a snapshot."""
        with self._changed:
            self._send(wire.Withdrawn())
            self._changed.wait_for(lambda: not self.is_training, WITHDRAWAL_S)

    def release(self, label: Label) -> None:
        with self._changed:
            self._send(wire.Released(label))

    def close(self) -> None:
        with self._socket, suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts

    def _send(self, message: wire.FromWriter) -> None:
        for connection in self._training:
            with suppress(OSError):
                wire.send(connection, message)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._socket.accept()
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection:
            with suppress(OSError):
                while True:
                    message, files = wire.receive(connection, wire.FromRank)
                    if isinstance(message, wire.Fetch):
                        self._fetch()
                        wire.send(connection, wire.Fetched())
                    with self._changed:
                        self._take(connection, message, files)
                        self._changed.notify_all()
            with self._changed:
                self._training.pop(connection, None)
                self._changed.notify_all()

    def _take(self, connection: socket.socket, message: wire.FromRank, files: list[int]) -> None:
        match message:
            case wire.Hello(generation, rank):
                ranks = self.node.ranks if generation == self.node.generation else frozenset()
                self.node = Node(generation, ranks | {rank}, [*map(Arena, files)])
                close(files)  # a mapping has a descriptor of its own
                self._training[connection] = self.is_ending = False
                wire.send(connection, self.terms)
            case wire.Resumed():
                self.resumed = self.resumed or message
            case wire.Training(is_training):
                self._training[connection] = is_training
            case wire.Pinned(label, is_last):
                self._answers, self.is_ending = self._answers + 1, is_last
                if label is not None:
                    self._on_pinned(label)


def socket_of(run_dir: str, worker: int) -> Path:
    """Return where a worker on a cluster listens for its script."""
    return Path(run_dir, "workers", str(worker), wire.SOCKET)
