"""Starts a node's components in order, supervises them, and stops them in reverse order."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import time

from distroml.common.wakeups import wait_and_clear
from distroml.node.composition import Composition
from distroml.node.config.api_security import certificate_warning
from distroml.node.exits import (
    STOP_LIMIT_S,
    address_errors,
    directory_errors,
    force_exit_after,
    raise_for_dead,
    stopping_parts,
)
from distroml.node.features.isolation import warn_if_sandboxes_break_nccl
from distroml.node.features.tracing import start_tracing
from distroml.node.registration import DEREGISTER_TIMEOUT_S, MOVE_TIMEOUT_S, SAVE_TIMEOUT_S

CONVERGE_S = 1.0
"""The maximum wait between reconciliations of the local workers with their assignment."""
CONVERGE_PAUSE_PARTS = 3.0
"""The pause after reconciling local workers, as a multiple of the time that it took."""
GOODBYE_S, GOODBYE_SHARE = 3.0, 0.25
"""The time reserved within ``stop_deadline_s`` for leaving the cluster and exiting.

It is ``GOODBYE_S`` or ``GOODBYE_SHARE`` of the deadline, whichever is less.
"""

_log = logging.getLogger("distroml.node")


class Node(Composition):
    """One incarnation of a node, which starts, supervises and stops its components."""

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set, then leave the cluster and stop.

        Raises:
            Reincarnate: the caller must create a new node with a higher incarnation number.
            NodeBroken: a component failed permanently, and the process should exit.
            ConfigError: an address or directory cannot be used.
        """
        async with stopping_parts() as stack:
            parts = await self._start(stack)
            stopped = asyncio.create_task(stop.wait(), name="stop")
            broken = asyncio.create_task(self._broken.wait(), name="broken")
            register = asyncio.create_task(
                self.registration.register(self.supervisor.workers_since), name="register"
            )
            ends = {stopped, broken, register}
            try:
                while not stop.is_set():
                    done, _ = await asyncio.wait(ends | parts, return_when=asyncio.FIRST_COMPLETED)
                    if register in done:
                        register.result()
                        ends.discard(register)
                        self._on_registered()
                    if self._breakage is not None:
                        raise self._breakage
                    raise_for_dead(parts & done)
            finally:
                for task in (stopped, broken, register):
                    task.cancel()
            await self._leave_cluster()

    async def _start(self, stack: contextlib.AsyncExitStack) -> set[asyncio.Task[None]]:
        """Start all components, and return the background tasks whose exit is fatal to the node.

        Each component's shutdown is pushed on ``stack``, so it runs even if a later start fails.
        """
        if self.archive is not None:  # first, so that it claims a removed job's history in time
            with directory_errors(self.config):
                await stack.enter_async_context(self.archive.running())
        self._wire()
        self._observe(stack)
        with directory_errors(self.config):
            await self.history.start()
        stack.push_async_callback(self.history.close)
        self.replicator.start()
        stack.push_async_callback(self.replicator.close)
        stack.push_async_callback(self.services.history.close)
        stack.push_async_callback(self.links.close)
        with directory_errors(self.config):
            await self.raft.start()  # before the links, which describe the log to peers
        stack.push_async_callback(self.raft.stop)
        stack.enter_context(self.self_check.running())
        with address_errors("listen", self.config.listen):
            await self.links.start()
        self.copies.start()
        stack.push_async_callback(self.copies.stop)
        self.blobs.start()
        stack.push_async_callback(self.blobs.stop)
        with directory_errors(self.config):
            self.datasets.chunks.start()
        stack.push_async_callback(self.datasets.chunks.stop)
        stack.push_async_callback(self.datasets.previews.stop)
        with address_errors("http", self.config.http):
            await self.http.start(self.config.http.host, self.config.http.port)
        stack.push_async_callback(self.http.stop)
        with directory_errors(self.config):
            await self.supervisor.start(warm=self.config.slots > 0)
        stack.push_async_callback(self.supervisor.stop)
        with directory_errors(self.config):
            await self.inspection.start()
        stack.push_async_callback(self.inspection.stop)
        stack.callback(self.barriers.close)
        if self.config.listen is not None and self.config.slots > 0:
            self.port_probes.start()
        stack.push_async_callback(self.port_probes.stop)
        self.reporter.start()
        stack.push_async_callback(self.reporter.stop)
        self.coordinator.start()
        stack.push_async_callback(self.coordinator.stop)
        self.files.remove_leftovers()
        stack.callback(self.files.close)
        self.collector.start()
        stack.push_async_callback(self.collector.stop)
        stack.push_async_callback(self.save_recorder.stop)
        self.notifier.start()
        stack.push_async_callback(self.notifier.stop)
        loops = [
            asyncio.create_task(self._converge(), name="converge"),
            asyncio.create_task(self.heartbeats.run(), name="heartbeats"),
            asyncio.create_task(self.accounts.run(), name="accounts"),
            asyncio.create_task(self.tracking.run(), name="tracking"),
            asyncio.create_task(self.datasets.finisher.run(), name="datasets"),
            asyncio.create_task(self.gpu_health.run(), name="gpu-health"),
            asyncio.create_task(self.loose_files.run(), name="loose files"),
            asyncio.create_task(self.autoscaler.run(), name="autoscaler"),
            asyncio.create_task(
                self.gpus.run(self.config.settings.gpu_poll_ms / 1000), name="gpus"
            ),
        ]
        if self.config.settings.notice_file:
            loops.append(asyncio.create_task(self.notices.watch(self._on_notice), name="notices"))
        if self.sandboxes is not None:
            trial = warn_if_sandboxes_break_nccl(self.sandboxes, self.gpus.discovery, os.environ)
            stack.callback(asyncio.create_task(trial, name="nvml trial").cancel)
        for loop in loops:
            stack.callback(loop.cancel)
        _log.info(
            "node %s, incarnation %d: API %s, %d slots, data in %s",
            self.config.name,
            self.incarnation,
            self.config.http_url,
            self.config.slots,
            self.config.data_dir,
        )
        if warning := certificate_warning(self.config.certificate, self.config.http_url):
            _log.warning("%s", warning)
        gc.freeze()  # imported objects never become garbage, so stop rescanning them
        tasks = (
            *loops,
            self.reporter.task,
            self.port_probes.task,
            self.coordinator.task,
            self.collector.task,
            self.notifier.task,
            self.copies.upkeep.task,
            self.blobs.upkeep.task,
            *self.blobs.collector.tasks,
            *self.supervisor.tasks,
        )
        return {task for task in tasks if task is not None}

    def _observe(self, stack: contextlib.AsyncExitStack) -> None:
        """Enable tracing and request ids in structured logs, if they are configured."""
        traces = start_tracing(self.config, self.incarnation, self.replica, os.environ)
        if traces is not None:
            stack.push_async_callback(traces.close)
            self.http.observe(traces.begin_request)
        elif self.config.settings.log_format != "text" or self.export:
            self.http.observe(None)

    async def _leave_cluster(self) -> None:
        """Leave the cluster gracefully and transfer leadership. The exit stack then stops the workers."""
        self.stopping = True
        _log.info("stopping")
        deadline_s = self.config.settings.stop_deadline_s
        ranks_s = deadline_s - min(GOODBYE_S, deadline_s * GOODBYE_SHARE) if deadline_s else None
        self.notices.signalled(ranks_s or MOVE_TIMEOUT_S + SAVE_TIMEOUT_S)
        self._on_notice()
        await self.registration.leave(ranks_s)
        force_exit_after(STOP_LIMIT_S)
        if self.raft.is_leader and len(self.raft.voters) > 1:
            with contextlib.suppress(Exception):
                await self.raft.transfer_leadership(timeout_s=DEREGISTER_TIMEOUT_S)
        if self.archive is not None:
            await self.archive.drain()

    def _on_notice(self) -> None:
        self.reporter.draining = self.notices.closes
        self.reporter.kick()

    async def _converge(self) -> None:
        """Keep reconciling the local workers with their assignment in the cluster state."""
        while True:
            await wait_and_clear(self._converge_due, CONVERGE_S)
            began_s = time.monotonic()
            try:
                self.supervisor.converge(self.replica.state)
            except Exception:  # one bad assignment must not stop the others for ever
                _log.exception("could not converge the local workers")
            # Throttle: with thousands of jobs one pass takes milliseconds, and every applied entry triggers one.
            await asyncio.sleep(
                min(CONVERGE_PAUSE_PARTS * (time.monotonic() - began_s), CONVERGE_S)
            )
