"""The connection through which a script that survives failures gets each generation's group from its worker."""

from __future__ import annotations

import os
import queue
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.control.messages import (
    Abort,
    Join,
    Progress,
    Rendezvous,
    RendezvousKeys,
    Stop,
)
from distroml.runtime.control.relay_wire import (
    Channel,
    Done,
    HandOver,
    Leaving,
    Restarting,
    ToScript,
    Waiting,
    Welcome,
)
from distroml.runtime.control.worker_side.link import PROGRESS_INTERVAL_S, end_process
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.threads import enter_device

ORDER_TIMEOUT_S = 10.0
"""The time that an exiting rank waits for its worker to be notified of the reason."""


def place_in_environment() -> tuple[int, int]:
    """Return the rank and world size from the environment, which default to 0 and 1."""
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


class WorkerLink:
    """The script's connection to the worker that started it (see ``script.survivors.relay``).

    Args:
        progress: returns the rank's progress. It is also called from a background thread.

    Raises:
        DistroMLError: the worker cannot be reached.
    """

    welcome: Welcome
    """The job's settings, which arrive before the first group."""

    def __init__(self, address: str, progress: Callable[[], Progress]) -> None:
        self.stop = threading.Event()
        """The event that is set when the ranks must save and exit at the next step boundary."""
        self.handover_path: Path | None = None
        self.nodes: tuple[str, ...] = ()
        """The node of each rank of the newest group, if known."""
        self._progress = progress
        self._channel = Channel(_connect(address))
        self._group: RankGroup | None = None
        self._answers: queue.SimpleQueue[tuple[Join, RankGroup] | None] = queue.SimpleQueue()
        self._reporting = threading.Lock()
        self._left = threading.Event()
        for work, name in ((self._listen, "worker-read"), (self._pulse, "worker-pulse")):
            threading.Thread(target=work, name=name, daemon=True).start()

    def next_group(self, waiting: Waiting) -> RankGroup | None:
        """Wait for the next generation's group, or return None if a new process must take over the state."""
        self._channel.send(waiting)
        if (response := self._answers.get()) is None:
            return None
        join, group = response
        self.nodes = join.nodes
        os.environ.update(
            RANK=str(join.rank), LOCAL_RANK=str(join.local_rank), WORLD_SIZE=str(join.world_size)
        )
        return group

    def report(self) -> None:
        """Send the rank's current progress to the worker."""
        with self._reporting:  # keeps an older report from overtaking a newer one
            self._channel.send(self._progress())

    def leave(self) -> None:
        """Send a final report, and ask the worker to treat this process as an ordinary script from now on."""
        self.report()
        self._left.set()
        self._channel.send(Leaving())

    def restart(self, obstacle: Obstacle) -> None:
        """Request that the scripts of all ranks be killed and restarted."""
        self._left.set()
        self._channel.send(Restarting(obstacle=obstacle))

    def finish(self) -> None:
        """Report that all ranks reached the end of the script, so that a later crash is not a failure."""
        self._channel.send(Done())
        self.leave()

    def _pulse(self) -> None:
        while not self._left.wait(PROGRESS_INTERVAL_S):
            enter_device()
            self.report()

    def _listen(self) -> None:
        for message in self._channel.messages(ToScript):
            enter_device()
            self._take(message)
        if not self._left.is_set():
            end_process("the script has lost the connection to its worker")

    def _take(self, message: ToScript) -> None:
        group = self._group
        match message:
            case Welcome(handover_path=path):
                self.handover_path, self.welcome = Path(path), message
            case Join(generation=generation, rank=rank, world_size=world_size, host=host):
                self.stop.clear()
                self._group = RankGroup(generation, rank, world_size, host, self._publish)
                self._group.locations = message.rank_locations
                self._answers.put((message, self._group))
            case RendezvousKeys(keys=keys) if group:
                group.store.feed(keys)
            case Abort(generation=generation) if group and group.generation <= generation:
                group.abort(f"the agent ended generation {generation}")
            case Stop():
                self.stop.set()
            case HandOver():
                self._answers.put(None)

    def _publish(self, key: str, value: bytes) -> None:
        self._channel.send(Rendezvous(key=key, value=value))


def _connect(address: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect("\0" + address)
    except OSError as error:
        connection.close()
        raise DistroMLError(
            f"The script cannot reach the worker that started it ({error}). It must run beside that, "
            "not in a container with a network of its own."
        ) from None
    return connection
