"""The launchers that provide a script's rank groups: a job's worker, torchrun, or plain ``python``."""

from __future__ import annotations

import os
import socket
import threading
from pathlib import Path

import torch.distributed as c10d
from msgspec.structs import replace

from distroml.runtime.control.protocol import address_key
from distroml.runtime.control.relay_wire import Waiting
from distroml.runtime.script.inside.elastic.options import within_job
from distroml.runtime.script.inside.groups.worker_link import WorkerLink, place_in_environment
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.spec import JobSpec, Resources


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


class Worker(WorkerLink):
    """The launcher for a job, whose worker provides a new group after each failure."""

    recovers = True

    def options(self, own: JobSpec) -> JobSpec:
        """Merge the script's ``own`` options with the job's, which are known after the first ``next_group``."""
        return within_job(own, self.welcome)


def _address_towards_master() -> str:
    """Return the local address that routes to torchrun's store, without sending anything."""
    family, kind, _, _, address = socket.getaddrinfo(
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"], type=socket.SOCK_DGRAM
    )[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])
