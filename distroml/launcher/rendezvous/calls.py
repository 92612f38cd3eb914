"""The background thread that exchanges status messages with other launchers while this host takes part."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from distroml.consensus.transport.frames import Address
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.gathering import Gathering
from distroml.launcher.rendezvous.keys import HOW_TO_GIVE, Access
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.messages import Peer, Status
from distroml.launcher.rendezvous.options import difference
from distroml.launcher.rendezvous.wire import Channel, KeyMismatch

TICK_S: Final = 0.1
VOTER_PAUSE_S: Final = 0.25
"""Interval between a voter's calls to the endpoint. It must stay well below ``gathering.QUIET_S``."""
MAX_CALLERS: Final = 256
MAX_WARNINGS: Final = 16
STOP_LIMIT_S: Final = 2.0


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
        self._servers: list[asyncio.Server] = []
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

    def close(self) -> None:
        self._stop.set()
        self._thread.join(STOP_LIMIT_S)

    async def _run(self) -> None:
        await self._serve(self._contact)
        tasks = {"": asyncio.create_task(self._attend_endpoint())}
        try:
            while not self._stop.is_set():
                with self.knowledge() as state:
                    state.try_to_found(f"run-{secrets.token_hex(8)}", time.monotonic())
                    peers = state.contacts
                    if state.status.end:
                        peers += map(state.peer, state.uninformed(time.monotonic())[:MAX_CALLERS])
                for name in [name for name, task in tasks.items() if task.done()]:
                    tasks.pop(name).result()
                for peer in peers:
                    if peer.name not in tasks:
                        tasks[peer.name] = asyncio.create_task(self._call_peer(peer))
                await asyncio.sleep(TICK_S)
        finally:
            for server in self._servers:
                server.close()

    async def _attend_endpoint(self) -> None:
        """Listen at the rendezvous endpoint if this launcher hosts it, and otherwise poll it."""
        while not self.has_told_end.is_set():
            with self.knowledge() as state:
                status, listens, votes = state.status, state.gathering is not None, state.votes
            # Voters keep calling, so that a restarted endpoint host learns about the run.
            if not listens and (votes or status.end or not status.run):
                await self._call_endpoint(may_listen=not status.end)
            if status.end:
                self.has_told_end.set()
            await asyncio.sleep(VOTER_PAUSE_S if status.run else self._options.pause_s)

    async def _call_endpoint(self, *, may_listen: bool) -> None:
        endpoint, cannot_listen = self._options.endpoint, ""
        try:
            if may_listen and await self._is_host():
                await self._serve(network.bound(self._access.only_at, endpoint.port))
                with self.knowledge() as state:
                    state.gathering = Gathering(self._options, time.monotonic())
                return
        except OSError as error:  # usually another launcher on this machine was faster
            cannot_listen = f"; this host cannot listen there: {network.described(error)}"
        try:
            reply = await self._call(endpoint)
        except KeyMismatch as error:
            with self.knowledge() as state:
                state.error = f"The rendezvous at {endpoint} {error}: {HOW_TO_GIVE}."
        except (OSError, EOFError) as error:
            why = network.described(error) + cannot_listen
            with self.knowledge() as state:
                state.waits_for = f"the rendezvous at {endpoint} ({why})"
        else:
            with self.knowledge() as state:
                state.endpoint_replied(reply, time.monotonic())

    async def _is_host(self) -> bool:
        if self._options.is_host is not None:
            return self._options.is_host
        return await asyncio.to_thread(network.is_this_host, self._options.endpoint.host)

    async def _call_peer(self, peer: Peer) -> None:
        reply = None
        try:
            with contextlib.suppress(ConnectionRefusedError):
                reply = await self._call(peer.contact)
        except KeyMismatch as error:
            with self.knowledge() as state:
                state.error = f"The run on {peer.host} {error}: {HOW_TO_GIVE}."
        except (OSError, EOFError):
            pass  # a timeout does not prove that the peer has left
        else:
            with self.knowledge() as state:
                state.peer_replied(peer, reply, time.monotonic())
        await asyncio.sleep(2 * self._options.pause_s)

    async def _call(self, address: Address) -> Status:
        reader, writer = await network.connect(address)
        with contextlib.closing(writer):
            async with asyncio.timeout(self._options.exchange_timeout_s):
                channel = Channel(reader, writer)
                await channel.authenticate(self._access.key, is_caller=True)
                with self.knowledge() as state:
                    state.reached_at(channel.local_address)
                    status = state.status
                await channel.send(status)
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
                async with asyncio.timeout(self._options.exchange_timeout_s):
                    await self._answer(Channel(reader, writer))
        except KeyMismatch as error:
            caller = (writer.get_extra_info("peername") or "?")[0].removeprefix("::ffff:")
            self._warn(f"turned away {caller}, which {error}")
        except (OSError, EOFError, asyncio.CancelledError):
            pass  # callers try again; asyncio would print a cancellation as an error
        finally:
            self._callers -= 1
            writer.close()

    async def _answer(self, channel: Channel) -> None:
        await channel.authenticate(self._access.key, is_caller=False)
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
