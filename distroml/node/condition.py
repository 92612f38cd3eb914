"""A node's self-checks of its disks, installation, Raft log, certificates, clock and peer links."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from distroml.common.host.disk.reserve import Reserve
from distroml.common.host.marked_processes import LAUNCHER
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.transport.peers import PeerLinks
from distroml.model.nodes.loose_files import DiskSearch
from distroml.model.reports import INSTALLED_OVER, Condition, TooFar
from distroml.node.config.checked import NodeConfig
from distroml.node.config.distance import too_far
from distroml.node.disk_watch import DiskWatch
from distroml.node.installation import Installation
from distroml.runtime.agent.identity import STORE_MARK
from distroml.runtime.checkpoint.replicas.service import ReplicaService
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.sockets import socket_path
from distroml.runtime.storage.blobs.service import Blobs
from distroml.security.renewal import ClusterKeyFile, Renewable, keep_current

MEASURE_S: Final = 0.5
ROUND_TRIPS_S: Final = 5.0
LOG_STALL_S: Final = 3.0
"""How long Raft log writes must stall before the node stops accepting new ranks. One slow sync is tolerated."""
MEND_S: Final = 3.0
"""The time that ``distroml-run`` gets to mend its node's directory, before the node stops accepting new ranks."""
MEND_POLL_S: Final = 0.02
MAX_UNLINKED: Final = 16
INSTALLATION_WAIT_S: Final = 0.05
"""How long the report of a failed worker may wait for a check of the installation."""

_log = logging.getLogger("distroml.node")


class SelfCheck:
    """The monitor that measures this node's condition for its reports.

    It also refills the Raft log's disk reserve, and reloads the peer links' credentials.
    """

    def __init__(
        self,
        config: NodeConfig,
        *,
        reserve: Reserve,
        raft: RaftNode,
        links: PeerLinks,
        copies: ReplicaService,
        blobs: Blobs,
        search: Callable[[], DiskSearch],
    ) -> None:
        self._search = search
        self._reserve, self._raft, self._links = reserve, raft, links
        self._upkeeps = (copies.upkeep, blobs.upkeep)
        data, store = config.data_dir, config.store_dir
        mark = None if store.is_relative_to(data) else store / STORE_MARK
        self._disks = (
            DiskWatch("data", data, mark=data / "raft", tend=reserve.refill),
            DiskWatch("store", store, mark=mark),
        )
        tls, keys = config.security.tls, config.security.keys
        self._of_links: dict[str, Renewable] = {}
        if tls is not None:
            self._of_links["certificate or CA for its links"] = tls
        if keys.path is not None:
            self._of_links["cluster key"] = ClusterKeyFile(keys, keys.path)
        self._credentials = [*self._of_links.values(), *filter(None, [config.certificate])]
        self._installation = Installation()
        self._due_s = 0.0
        self._settings = config.settings
        self._round_trips_due_s = 0.0
        self._too_far: TooFar | None = None
        self._log_fails_since_s: float | None = None
        self._mend_s = MEND_S if LAUNCHER in os.environ else 0.0
        self._for_workers = (socket_path(data), data / "workers")
        self._disk_fails_since_s: float | None = None
        self._found = ("", Condition())

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the disk watchers and credential reloading for the duration of the context.

        Enter it after the Raft log is open and before the node creates its sockets.
        """
        self._reserve.leave_inodes()
        with contextlib.ExitStack() as stack:
            for disk in self._disks:
                disk.start()
                stack.callback(disk.stop)
            for what, files in self._of_links.items():
                renewal = asyncio.create_task(keep_current(files, "this node", what, _log))
                stack.callback(renewal.cancel)
            yield

    def now(self) -> tuple[str, Condition]:
        """Return why the node cannot accept new ranks ("" if it can), and the results of its self-checks.

        The result is cached for ``MEASURE_S``.
        """
        now_s = time.monotonic()
        if now_s >= self._due_s:
            self._due_s = now_s + MEASURE_S
            if now_s >= self._round_trips_due_s:
                self._round_trips_due_s = now_s + ROUND_TRIPS_S
                self._measure_round_trips()
            self._installation.start_check(now_s)
            log_trouble = self._log_trouble(now_s)
            condition = self._condition(log_trouble)
            broken = self._disk_trouble(condition, now_s) or log_trouble
            if self._installation.expects_restart(now_s):
                broken = INSTALLED_OVER
            if broken != self._found[0]:
                message = f"gets no new ranks: {broken}" if broken else "can take ranks again"
                _log.warning("this node %s", message)
            self._found = (broken, condition)
        return self._found

    def worker_failed(self) -> None:
        """Check the installation at once, so that the report of a failure also has this possible cause.

        Under ``distroml-run``, the report also waits for deleted files to be restored, which a new worker would need.
        """
        ends_s = time.monotonic() + self._mend_s
        while time.monotonic() < ends_s and not all(map(os.path.exists, self._for_workers)):
            time.sleep(MEND_POLL_S)
        now_s = time.monotonic()
        self._installation.start_check(now_s, INSTALLATION_WAIT_S)
        if self._installation.expects_restart(now_s):
            self._due_s = 0.0

    def _measure_round_trips(self) -> None:
        measured = {voter: self._links.round_trip_s(voter) for voter in self._raft.voters}
        warning = too_far(self._settings, measured)
        if warning and not self._too_far:
            _log.warning("%s. %s", warning.problem, warning.advice)
        self._too_far = warning

    def _disk_trouble(self, condition: Condition, now_s: float) -> str:
        trouble = next((disk.trouble for disk in condition.disks if disk.trouble), "")
        since_s = self._disk_fails_since_s or now_s
        self._disk_fails_since_s = since_s if trouble else None
        return trouble if now_s - since_s >= self._mend_s else ""

    def _log_trouble(self, now_s: float) -> str:
        trouble = self._raft.trouble
        if not trouble or self._log_fails_since_s is None:
            self._log_fails_since_s = now_s if trouble else None
            return ""
        lasts = now_s - self._log_fails_since_s >= LOG_STALL_S
        return f"its log is stalled ({trouble})" if lasts else ""

    def _condition(self, log_trouble: str) -> Condition:
        raft, links = self._raft.status(), self._links
        unlinked = links.peers.keys() - links.connected_peers()
        upkeeps = self._upkeeps if self._raft.is_leader else ()
        return Condition(
            disks=tuple(disk.fact() for disk in self._disks),
            credentials=tuple(
                replace(fact, refused=files.refused)
                for files in self._credentials
                for fact in files.in_use().values()
            ),
            clock_set_s=round(time.time() - host_time(), 1),
            unlinked=tuple(sorted(unlinked)[:MAX_UNLINKED]),
            too_far=self._too_far,
            awaits=log_trouble or raft.awaits,
            snapshot_error=raft.snapshot_error,
            copies_missing=sum(upkeep.lacking for upkeep in upkeeps),
            files_lost=sum(upkeep.lost for upkeep in upkeeps),
            search=self._search(),
            replaced_files=self._installation.problem,
        )
