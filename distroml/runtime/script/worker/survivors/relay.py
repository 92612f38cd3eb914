"""A worker's connection to a script that survives generations, in place or with ``distroml.elastic``.

The agent's orders are forwarded to the script once it may act on them, and its rendezvous keys are forwarded to the
agent. No call from the agent's thread blocks on the script, which may be stopped.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from distroml.common.host.isolation.users import peer_of
from distroml.errors import UNDECODABLE
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.control.messages import (
    Abort,
    Join,
    Progress,
    Rendezvous,
    RendezvousKeys,
    Stop,
    ToWorker,
    Vacate,
)
from distroml.runtime.control.relay_wire import (
    Channel,
    Done,
    FromScript,
    HandOver,
    Leaving,
    Restarting,
    ToScript,
    Waiting,
    Welcome,
)
from distroml.runtime.control.worker_side.console import say
from distroml.spec import JobSpec

HANDOVER_FILE = "handover.safetensors"
HANDOVER_TIMEOUT_S = 60.0
LAST_WORDS_S = 1.0
"""How long the connection of a script that has ended may stay open: its children may have inherited it."""
MAX_REASON_BYTES = 1000


class Agent(Protocol):
    """The part of the control link that the relay uses."""

    def send(self, message: Rendezvous, /) -> None: ...


class Relay:
    """A server that relays messages between the agent and one script at a time, for the worker's lifetime.

    Args:
        ring: wakes the worker when the script parks, disconnects, or reports a new phase or marks.
        folder: this worker's private directory.
    """

    def __init__(self, link: Agent, ring: Callable[[], None], folder: Path, spec: JobSpec) -> None:
        self._link, self._ring = link, ring
        self._welcome = Welcome(
            handover_path=str(folder / HANDOVER_FILE),
            workers=spec.resources.workers,
            distributed=spec.distributed,
            compression=spec.compression,
            hang_limit_s=spec.hang_limit_s,
            topology=spec.topology,
        )
        self.was_used = False
        """Whether any script has ever connected."""
        self.address = f"distroml-relay-{secrets.token_hex(8)}"
        """The name of an abstract Unix socket."""
        self.progress: Progress | None = None
        """The script's latest progress report in the current generation."""
        self.restarting: Obstacle | None = None
        """Why the script has asked for a restart of all ranks."""
        self.done_pid: int | None = None
        """The pid of the process that sent ``Done``. A shell that started it may still be running."""
        self._pid: int | None = None
        self._changed = threading.Condition()
        self._sender = ThreadPoolExecutor(1, "relay-write")
        self._script: Channel | None = None
        self._waiting: Waiting | None = None
        self._join: Join | None = None
        self._keys: list[RendezvousKeys] = []
        """The newest generation's keys; the agent sends them after its ``Join``, each once."""
        self._joined = self._over = self._vacated = 0
        """The numbers of the last generations that were joined, aborted and asked to stop gracefully."""
        self._stop = False
        listener = socket.socket(socket.AF_UNIX)
        listener.bind("\0" + self.address)
        listener.listen()
        threading.Thread(target=self._serve, args=(listener,), name="relay", daemon=True).start()

    @property
    def attached(self) -> bool:
        """Whether a script is currently connected."""
        return self._script is not None

    @property
    def broken(self) -> str:
        """The reason why the script has left the current generation, or an empty string."""
        with self._changed:
            was_in = self._join is not None and self._join.generation == self._joined
            return self._waiting.reason if self._waiting and was_in else ""

    def take(self, message: ToWorker) -> None:
        """Handle a message from the agent, and forward it to the script when appropriate."""
        with self._changed:
            match message:
                case Join(generation=generation):
                    self._end(generation - 1)
                case Abort(generation=generation):
                    self._end(generation)
                case RendezvousKeys():
                    self._keys.append(message)
                    self._send(message)
                case Stop():
                    self._stop = True
                    self._pass_on_stop()
                case Vacate(generation=generation):
                    self._vacated = max(self._vacated, generation)
                    self._pass_on_stop()

    def begin(self, join: Join) -> None:
        """Admit the script to a generation, now or once it is waiting. It will listen on ``join.host``."""
        with self._changed:
            self._join, self.progress = join, None
            self._admit()

    def await_parked(self, generation: int, timeout_s: float) -> bool:
        """Abort ``generation`` in the script, and return whether it is waiting for the next one within the timeout."""
        with self._changed:
            self._end(generation)
            self._changed.wait_for(lambda: self._waiting or not self.attached, timeout_s)
            return self._waiting is not None

    def keeps(self, join: Join) -> bool:
        """Return whether the script, which is waiting between generations, can continue with the rank in ``join``.

        A script that may have cached a different rank or world size is first asked to write its state for its
        successor. The caller must then kill it.
        """
        with self._changed:
            if self._waiting is None or self._join is None:
                return False
            if not self._waiting.pinned or _place(join) == _place(self._join):
                return True
            self._send(HandOver())
            self._changed.wait_for(lambda: not self.attached, HANDOVER_TIMEOUT_S)
            return False

    def is_parked_as(self, join: Join) -> bool:
        """Return whether the script is between generations, and had the rank, world size and local rank of ``join``."""
        with self._changed:
            return bool(self._waiting and self._join and _place(join) == _place(self._join))

    def drain(self) -> None:
        """Wait briefly for the remaining messages of a script that has exited."""
        with self._changed:
            self._changed.wait_for(lambda: not self.attached, LAST_WORDS_S)

    def forget(self) -> None:
        """Disconnect a script that is gone, and clear its restart request and completion."""
        with self._changed:
            self.detach()
            self.restarting, self.done_pid = None, None

    def detach(self) -> None:
        """Close the connection to a script that has exited or left its loop."""
        with self._changed:
            if self._script is not None:
                self._script.shut_down()
            self._script = self._waiting = None
            self._changed.notify_all()

    # --- to the script; the lock is held -----------------------------------------------------------------------

    def _send(self, message: ToScript) -> None:
        if self._script is not None:
            self._sender.submit(self._script.send, message)

    def _end(self, generation: int) -> None:
        if generation > self._over:
            self._over, self._keys = generation, []
            self._send(Abort(generation=generation))

    def _admit(self) -> None:
        join = self._join
        if self._waiting and join and join.generation > max(self._joined, self._over):
            self._joined, self._waiting = join.generation, None
            self._send(join)
            for keys in self._keys:
                self._send(keys)
            self._pass_on_stop()

    def _pass_on_stop(self) -> None:
        if self._joined and (self._stop or self._vacated == self._joined):
            self._send(Stop())

    # --- from the script ---------------------------------------------------------------------------------------

    def _serve(self, listener: socket.socket) -> None:
        while True:
            connection, _ = listener.accept()
            with connection:
                peer = peer_of(connection)
                if peer.uid == os.geteuid():  # an abstract socket has no permissions
                    self._pid = peer.pid
                    self._attend(Channel(connection))

    def _attend(self, script: Channel) -> None:
        with self._changed:
            self._script, self.was_used = script, True
            self._send(self._welcome)
        try:
            for message in script.messages(FromScript):
                if isinstance(message, Rendezvous):
                    self._link.send(message)
                else:
                    self._handle_script_message(message)
        except UNDECODABLE as error:
            say(
                f"the script's distroml is not the node's; leave it out of its environment ({error})"
            )
        self.detach()
        self._ring()

    def _handle_script_message(
        self, message: Waiting | Leaving | Restarting | Done | Progress
    ) -> None:
        with self._changed:
            match message:
                case Waiting() if self.attached:
                    self._waiting = message
                    self._admit()
                case Leaving():
                    self.detach()
                case Restarting(obstacle=obstacle) if self.attached:
                    self.restarting = obstacle.shortened(MAX_REASON_BYTES)
                case Done() if self.attached:
                    self.done_pid = self._pid
                case Progress() if self._join and message.generation == self._join.generation:
                    before, self.progress = self.progress, message
                    if before and (before.phase, before.marks) == (message.phase, message.marks):
                        return
            self._changed.notify_all()
        self._ring()


def _place(join: Join) -> tuple[int, int, int]:
    return join.rank, join.world_size, join.local_rank
