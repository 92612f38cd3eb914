"""The background thread that exchanges status messages with other launchers while this host takes part."""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from distroml.consensus.transport.frames import Address
from distroml.launcher.console import FAILED_EXIT
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.options import difference
from distroml.launcher.rendezvous.transport.keys import Access
from distroml.launcher.rendezvous.transport.wire import Channel, KeyMismatch

TICK_S: Final = 0.1
VOTER_PAUSE_S: Final = 0.25
"""Interval between a voter's calls to the endpoint. It must stay well below ``gathering.QUIET_S``."""
MAX_CALLERS: Final = 256
MAX_WARNINGS: Final = 16
STOP_LIMIT_S: Final = 2.0
MAX_CONNECTED_HOSTS: Final = 32
"""The size up to which a run's members keep their connections open, so that they notice at once when a peer exits."""
IDLE_S: Final = 30.0
"""Time after which a callee closes an unused connection. Only a much earlier close proves that the callee has exited."""
INTERRUPT_S: Final = 1.5
"""The longest time for which Ctrl-C waits for the other launchers to learn of it."""


class StatusExchange:
    """A background thread that exchanges statuses with other launchers to keep ``RendezvousState`` up to date.

    It takes ownership of ``contact``, the launcher's bound socket.
    """

    def __init__(
        self,
        knowledge: RendezvousState,
        access: Access,
        contact: socket.socket,
        say: Callable[[str], None],
    ) -> None:
        self._knowledge, self._options = knowledge, knowledge.options
        self._access, self._contact, self._say = access, contact, say
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self.has_told_end = threading.Event()
        """An event that is set after the attempt to notify the endpoint that the run has finished.

        A notified endpoint admits no more hosts to the run.
        """
        self.on_news: Callable[[], object] = lambda: None
        """Called from the thread when the run has ended or has moved to another cluster."""
        self._servers: list[asyncio.Server] = []
        self._contacts: set[str] = set()
        self._callers = 0
        self._warnings: set[str] = set()
        contact.listen()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run()), name="rendezvous", daemon=True
        )
        self._thread.start()

    @contextlib.contextmanager
    def knowledge(self) -> Iterator[RendezvousState]:
        """Acquire the lock and yield the shared ``RendezvousState``."""
        with self._lock:
            yield self._knowledge

    @property
    def status(self) -> Status:
        """This launcher's current status."""
        with self.knowledge() as state:
            return state.status

    def interrupt(self) -> None:
        """End the run because of Ctrl-C."""
        reason = f"the run was interrupted by SIGINT on {self.status.peer.host}"
        self.end(End(FAILED_EXIT, reason, is_interrupt=True))

    def end(self, end: End) -> None:
        """End the run, and wait briefly for the others to hear of it, so that none restarts its ranks."""
        with self.knowledge() as state:
            state.end(end)
        deadline_s = time.monotonic() + INTERRUPT_S
        while (now_s := time.monotonic()) < deadline_s:
            with self.knowledge() as state:
                if not state.uninformed(now_s):
                    return
            time.sleep(TICK_S / 4)

    def close(self) -> None:
        self._stop.set()
        self._thread.join(STOP_LIMIT_S)

    async def _run(self) -> None:
        await self._serve(self._contact)
        tasks = {"": asyncio.create_task(self._attend_endpoint())}
        known: object = None
        try:
            while not self._stop.is_set():
                with self.knowledge() as state:
                    state.advance(f"run-{secrets.token_hex(8)}", time.monotonic(), time.time())
                    peers, status = state.contacts(time.monotonic())[:MAX_CALLERS], state.status
                    news = status.end, state.error, status.run and status.run.cluster_id
                if news != known:
                    known = news
                    self.on_news()
                self._contacts = {peer.name for peer in peers}
                for name in [name for name, task in tasks.items() if task.done()]:
                    tasks.pop(name).result()
                for peer in peers:
                    if peer.name not in tasks:
                        tasks[peer.name] = asyncio.create_task(self._attend_peer(peer))
                await asyncio.sleep(TICK_S)
        finally:
            for server in self._servers:
                server.close()

    async def _attend_endpoint(self) -> None:
        """Listen at the rendezvous endpoint if this launcher hosts it, and poll it."""
        while not self.has_told_end.is_set():
            with self.knowledge() as state:
                status, is_due, votes = state.status, state.calls_endpoint, state.votes
            if is_due:
                await self._call_endpoint(
                    may_listen=not (status.listens or status.end or status.is_leaving)
                )
            if status.end:
                self.has_told_end.set()
            await asyncio.sleep(VOTER_PAUSE_S if votes else self._options.pause_s)

    async def _call_endpoint(self, *, may_listen: bool) -> None:
        endpoint, cannot_listen = self._options.endpoint, ""
        try:
            if may_listen and await self._is_host():
                await self._serve(network.bound(self._access.only_at, endpoint.port))
                with self.knowledge() as state:
                    state.listen(time.monotonic())
                return
        except OSError as error:  # usually another launcher on this machine was faster
            cannot_listen = f"; this host cannot listen there: {network.described(error)}"
        try:
            async with self._connection(endpoint) as channel:
                reply = await self._exchange(channel)
        except KeyMismatch as error:
            self._refuse(f"The rendezvous at {endpoint} {error}: {self._access.advice}.")
        except (OSError, EOFError) as error:
            why = network.described(error) + cannot_listen
            is_taken = bool(cannot_listen) and not isinstance(error, ConnectionRefusedError)
            with self.knowledge() as state:
                state.endpoint_failed(why, time.monotonic(), is_taken=is_taken)
        else:
            with self.knowledge() as state:
                state.endpoint_replied(reply, time.monotonic())

    def _refuse(self, why: str) -> None:
        """Stop waiting for a run. A member is not affected by what strangers answer."""
        with self.knowledge() as state:
            if state.status.run is None:
                state.error = why

    async def _is_host(self) -> bool:
        if self._options.is_host is not None:
            return self._options.is_host
        return await asyncio.to_thread(network.is_this_host, self._options.endpoint.host)

    async def _attend_peer(self, peer: Peer) -> None:
        """Exchange statuses with a peer over one connection, and record it if the peer has exited."""
        pause_s, answered_s, has_exited = 2 * self._options.pause_s, -math.inf, False
        try:
            async with self._connection(peer.contact) as channel:
                while True:
                    reply = await self._exchange(channel)
                    answered_s = time.monotonic()
                    with self.knowledge() as state:
                        state.peer_replied(peer, reply, answered_s)
                        run = state.status.run
                    if not run or run.size > MAX_CONNECTED_HOSTS or peer.name not in self._contacts:
                        break
                    await channel.pause(pause_s)
        except KeyMismatch as error:
            self._refuse(f"The run on {peer.host} {error}: {self._access.advice}.")
        except ConnectionRefusedError:
            has_exited = True
        except (EOFError, ConnectionResetError, BrokenPipeError):
            # A removed container refuses no connection, since its address vanishes with it.
            has_exited = time.monotonic() - answered_s < IDLE_S / 2
        except OSError:
            pass  # a timeout does not prove that the peer has left
        if has_exited:
            with self.knowledge() as state:
                state.peer_replied(peer, None, time.monotonic())
        await asyncio.sleep(pause_s)

    @contextlib.asynccontextmanager
    async def _connection(self, address: Address) -> AsyncIterator[Channel]:
        reader, writer = await network.connect(address)
        with contextlib.closing(writer):
            channel = Channel(reader, writer)
            async with asyncio.timeout(self._options.exchange_timeout_s):
                await channel.authenticate(self._access.key, is_caller=True)
            with self.knowledge() as state:
                state.reached_at(channel.local_address)
            yield channel

    async def _exchange(self, channel: Channel) -> Status:
        async with asyncio.timeout(self._options.exchange_timeout_s):
            await channel.send(self.status)
            return await channel.receive()

    async def _serve(self, listener: socket.socket) -> None:
        try:
            listener.listen()
        except OSError:
            listener.close()
            raise
        self._servers.append(await asyncio.start_server(self._accept, sock=listener))

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._callers += 1
        try:
            if self._callers <= MAX_CALLERS:
                channel = Channel(reader, writer)
                async with asyncio.timeout(self._options.exchange_timeout_s):
                    await channel.authenticate(self._access.key, is_caller=False)
                while True:
                    async with asyncio.timeout(IDLE_S):
                        await self._answer(channel)
        except KeyMismatch as error:
            caller = (writer.get_extra_info("peername") or "?")[0].removeprefix("::ffff:")
            self._warn(f"turned away {caller}, which {error}")
        except (OSError, EOFError, asyncio.CancelledError):
            pass  # callers try again; asyncio would print a cancellation as an error
        finally:
            self._callers -= 1
            writer.close()

    async def _answer(self, channel: Channel) -> None:
        caller = await channel.receive()
        with self.knowledge() as state:
            state.reached_at(channel.local_address)
            reply = state.answer(caller, time.monotonic())
        why = reply.refusal or difference(reply.terms, caller.terms)
        if why and not (reply.end or caller.run):
            self._warn(f"turned away {caller.peer.host}: {why}")
        await channel.send(reply)

    def _warn(self, text: str) -> None:
        if text not in self._warnings and len(self._warnings) < MAX_WARNINGS:
            self._warnings.add(text)
            self._say(text)
