"""The launchers that provide a script's rank groups: a job's worker, torchrun, or plain ``python``."""

from __future__ import annotations

import os
import queue
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import torch.distributed as c10d
from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import (
    Abort,
    Join,
    Progress,
    Rendezvous,
    RendezvousKeys,
    Stop,
)
from distroml.runtime.control.protocol import address_key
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
from distroml.runtime.script.elastic.options import within_job
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.spec import JobSpec, Resources


def place_in_environment() -> tuple[int, int]:
    """Return the rank and world size from the environment, which default to 0 and 1."""
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


class Standalone:
    """The launcher for plain ``python`` or torchrun, with a single generation and no recovery."""

    recovers = False
    handover_path: Path | None = None
    nodes: tuple[str, ...] = ()

    def __init__(self) -> None:
        self.stop = threading.Event()

    def options(self, own: JobSpec) -> JobSpec:
        """Return the script's ``own`` options without redundant copies of sharded state, since no rank is replaced."""
        resources = Resources(workers=place_in_environment()[1])
        return replace(own, resources=resources, distributed=replace(own.distributed, copies=1))

    def next_group(self, waiting: Waiting) -> RankGroup:
        """Create the run's only rank group.

        Raises:
            CollectiveBroken: the group was created before and has failed.
        """
        if waiting.reason:
            raise CollectiveBroken(
                f"Another rank is gone, and only 'distroml submit' can replace it: {waiting.reason}"
            )
        rank, world_size = place_in_environment()
        if world_size == 1:
            return RankGroup(1, 0, 1, "", lambda key, value: None)
        generation = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")) + 1
        store, _, _ = next(c10d.rendezvous("env://"))

        def exchange(key: str, value: bytes) -> None:
            store.set(key, value)
            keys = [address_key(generation, peer) for peer in range(world_size)]
            group.store.feed({peer_key: store.get(peer_key) for peer_key in keys})

        group = RankGroup(generation, rank, world_size, _address_towards_master(), exchange)
        return group

    def report(self) -> None:
        """Do nothing, since there is no worker to report progress to."""

    def leave(self) -> None:
        """Do nothing, since there is no worker to notify."""


class Worker:
    """The script's connection to the worker that started it (see ``script.survivors.relay``).

    Args:
        progress: returns the rank's progress. It is also called from a background thread.

    Raises:
        DistroMLError: the worker cannot be reached.
    """

    recovers = True
    _welcome: Welcome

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
        for work, name in ((self._listen, "elastic-read"), (self._pulse, "elastic-pulse")):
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

    def options(self, own: JobSpec) -> JobSpec:
        """Merge the script's ``own`` options with the job's, which are known after the first ``next_group``."""
        return within_job(own, self._welcome)

    def report(self) -> None:
        """Send the rank's current progress to the worker."""
        with self._reporting:  # keeps an older report from overtaking a newer one
            self._channel.send(self._progress())

    def leave(self) -> None:
        """Send a final report, and ask the worker to treat this process as an ordinary script from now on."""
        self.report()
        self._left.set()
        self._channel.send(Leaving())

    def restart(self, reason: str) -> None:
        """Request that the scripts of all ranks be killed and restarted."""
        self._left.set()
        self._channel.send(Restarting(reason=reason))

    def finish(self) -> None:
        """Report that all ranks reached the end of the script, so that a later crash is not a failure."""
        self._channel.send(Done())
        self.leave()

    def _pulse(self) -> None:
        while not self._left.wait(PROGRESS_INTERVAL_S):
            self.report()

    def _listen(self) -> None:
        for message in self._channel.messages(ToScript):
            self._take(message)
        if not self._left.is_set():
            end_process("the script has lost the connection to its worker")

    def _take(self, message: ToScript) -> None:
        group = self._group
        match message:
            case Welcome(handover_path=path):
                self.handover_path, self._welcome = Path(path), message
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
            f"distroml.elastic cannot reach the worker that started this script ({error}). It must run beside that, "
            "not in a container with a network of its own."
        ) from None
    return connection


def _address_towards_master() -> str:
    """Return the local address that routes to torchrun's store, without sending anything."""
    family, kind, _, _, address = socket.getaddrinfo(
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"], type=socket.SOCK_DGRAM
    )[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])
