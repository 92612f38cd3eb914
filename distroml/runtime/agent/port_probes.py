"""Connectivity probes that test, before any rank starts, whether ranks on different nodes can connect.

Ranks listen on ephemeral ports, at an address of their node that other nodes can reach. The settings do not identify
that address: a host name may resolve to loopback, a service name to another machine, and there may be several networks.
So each node opens probe listeners on the addresses that peers are connected to, and lists them in its reports
(``Reach.doors``). Other nodes connect and present a token from the report, which shows that they reached the right
node. ``reachability`` evaluates the results.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from distroml.common.tasks import cancel_all
from distroml.common.wakeups import wait_and_clear
from distroml.consensus.transport.frames import Address
from distroml.model import GONE, Node
from distroml.model.reports import NodeReport, Reach
from distroml.runtime.agent.reachability import RETRY, PeerProbeState, ReachTable
from distroml.spec import MAX_HOSTS

TRY_TIMEOUT_S = 2.0
POLL_S = 0.6
"""Interval between checks for nodes to probe again."""
PAUSE_PER_PASS = 10.0
"""The pause after a check, as a multiple of the time that it took. Each probe asks for one, and it reads all nodes."""
MAX_LISTENERS = 4
MAX_TRIES_AT_ONCE = 16
MAX_LINE_BYTES = 512
WELCOME = b"welcome\n"

_log = logging.getLogger("distroml.node")


class _Links(Protocol):
    def addresses_here(self) -> list[str]: ...
    def connected_peers(self) -> list[str]: ...


class PortProbes:
    """A background service that tests connectivity to other nodes and picks the address for ranks.

    Args:
        nodes: returns all nodes of the cluster.
        changed: called when the listeners or probe results have changed and should be reported.
        witnesses: see ``ReachTable``.
    """

    def __init__(
        self,
        *,
        node: str,
        incarnation: int,
        links: _Links,
        nodes: Callable[[], Mapping[str, Node]],
        changed: Callable[[], None],
        witnesses: Callable[[], Collection[str] | None] = lambda: None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node, self._incarnation = node, incarnation
        self._links, self._nodes, self._changed = links, nodes, changed
        self._monotonic = monotonic
        self._token = secrets.token_hex(16)
        self._servers: dict[str, asyncio.Server] = {}
        """The open probe listeners, by address."""
        self._unusable: dict[str, float] = {}
        """The retry time for each address where listening failed, perhaps from too many open files."""
        self._table = ReachTable(
            node=node, linked=links.connected_peers, began_s=monotonic(), witnesses=witnesses
        )
        self._due = asyncio.Event()
        self._places = asyncio.Semaphore(MAX_TRIES_AT_ONCE)
        self._tries: set[asyncio.Task[None]] = set()
        self._told: dict[str, str] = {}
        self._was_settled = False
        self.host = ""
        """The address that local ranks should listen on; empty to use the configured one."""
        self.task: asyncio.Task[None] | None = None
        """The probing loop, which runs from ``start`` to ``stop``."""

    def start(self) -> None:
        """Start opening listeners and probing those of other nodes."""
        self.task = asyncio.create_task(self._run(), name="doors")

    async def stop(self) -> None:
        """Close all listeners."""
        tasks = [*self._tries, *([self.task] if self.task else [])]
        await cancel_all(tasks)
        for server in self._servers.values():
            server.close()

    def kick(self) -> None:
        """Wake the probing loop after a peer link came up or went down."""
        self._due.set()

    def take(self, report: NodeReport) -> None:
        """Record the listeners that another node has reported."""
        if report.node != self._node and self._table.take(report, self._monotonic()):
            self._due.set()

    def reach(self) -> Reach:
        """Return the listeners and probe results for this node's report."""
        if self.task is None:
            return Reach()
        now_s = self._monotonic()
        return Reach(
            doors=tuple(
                str(Address(host, _port(listener))) for host, listener in self._servers.items()
            ),
            word=self._token,
            host=self.host,
            settled=self._table.is_settled(self.host, now_s),
            apart=self._table.names_apart(self.host, now_s),
        )

    async def _run(self) -> None:
        while True:
            await wait_and_clear(self._due, POLL_S)
            await self._open()
            began_s = self._monotonic()
            nodes, linked = self._nodes(), self._links.connected_peers()
            gone = {name for name, node in nodes.items() if node.status in GONE}
            self._table.keep({*nodes, *linked}, gone.difference(linked))
            for name, other in self._table.due(self._monotonic()):
                other.trying = True
                trying = asyncio.create_task(self._try(other), name=f"try-{name}")
                self._tries.add(trying)
                trying.add_done_callback(self._tries.discard)
            self._judge()
            await asyncio.sleep(min(PAUSE_PER_PASS * (self._monotonic() - began_s), POLL_S))

    async def _open(self) -> None:
        """Open a listener at each address at which peers are connected."""
        for host in self._links.addresses_here():
            now_s = self._monotonic()
            if host in self._servers or len(self._servers) >= MAX_LISTENERS:
                continue
            if now_s < self._unusable.get(host, now_s):
                continue
            try:
                self._servers[host] = await asyncio.start_server(
                    self._answer, host, 0, limit=MAX_LINE_BYTES, backlog=MAX_HOSTS
                )
            except OSError as error:
                if host not in self._unusable:
                    _log.warning("ranks cannot listen at %s: %s", host, error.strerror or error)
                self._unusable[host] = now_s + RETRY.limit_s
                continue
            self._changed()

    def _judge(self) -> None:
        """Choose the listening address for ranks, and log and report changes in connectivity."""
        host = self._table.best(tuple(self._servers))
        if host != self.host:
            self.host = host
            _log.info("ranks of this node listen at %s for those of other nodes", host)
            self._changed()
        apart = self._table.apart(self.host, self._monotonic())
        for name in apart.keys() - self._told.keys():
            _log.warning(
                "ranks here and on node %s cannot connect, so no job gets both: %s. Ranks use any port; a firewall or "
                "an address translation in between must let them pass",
                name,
                apart[name],
            )
        for name in self._told.keys() - apart.keys():
            _log.info("ranks here and on node %s can connect now", name)
        # Not after each probe: a host that joins a thousand others would cause two thousand reports.
        is_settled = self._table.is_settled(self.host, self._monotonic())
        if apart.keys() != self._told.keys() or is_settled != self._was_settled:
            self._changed()
        self._told, self._was_settled = apart, is_settled

    # --- both ends of a try ------------------------------------------------------------------------------------

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accept a probe that presents the right token."""
        with contextlib.suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(TRY_TIMEOUT_S):
                token, incarnation, name = (await reader.readline()).decode().strip().split(" ", 2)
                if secrets.compare_digest(token.encode(), self._token.encode()):
                    host = next(
                        h for h, listener in self._servers.items() if _is_of(writer, listener)
                    )
                    self._table.record_incoming_probe(name, int(incarnation), host)
                    writer.write(WELCOME)
                    await writer.drain()
                    self._due.set()
        writer.close()

    async def _try(self, other: PeerProbeState) -> None:
        """Probe every listener of another node; one failure does not rule out the others."""
        failed = ""
        try:
            async with self._places:
                for listener in other.reach.doors[:MAX_LISTENERS]:
                    why = await self._probe(listener, other.reach.word)
                    if not why:
                        other.entered.add(Address.parse(listener).host)
                    failed = failed or why
        finally:
            other.why, other.trying = failed, False
        self._due.set()

    async def _probe(self, listener: str, word: str) -> str:
        """Send the token ``word`` to a listener; return the failure reason, or an empty string on success."""
        writer: asyncio.StreamWriter | None = None
        try:
            address = Address.parse(listener)
            async with asyncio.timeout(TRY_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(
                    address.host, address.port, limit=MAX_LINE_BYTES
                )
                writer.write(f"{word} {self._incarnation} {self._node}\n".encode())
                response = await reader.readline()
            return "" if response == WELCOME else "another host has this address here"
        except TimeoutError:
            return f"no response within {TRY_TIMEOUT_S:g} s"
        except (OSError, ValueError) as error:
            return getattr(error, "strerror", None) or str(error)
        finally:
            if writer is not None:
                writer.close()


def _port(listener: asyncio.Server) -> int:
    port: int = listener.sockets[0].getsockname()[1]
    return port


def _is_of(writer: asyncio.StreamWriter, listener: asyncio.Server) -> bool:
    """Return whether a connection was accepted by this listener."""
    here = writer.get_extra_info("sockname")
    return any(sock.getsockname()[:2] == here[:2] for sock in listener.sockets)
