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
from functools import partial
from typing import Final

from distroml.common.host import open_files
from distroml.common.wakeups import wait_and_clear
from distroml.consensus.transport.frames import Address
from distroml.launcher.console import FAILED_EXIT
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.options import difference
from distroml.launcher.rendezvous.transport.keys import Access
from distroml.launcher.rendezvous.transport.wire import Channel, KeyMismatch
from distroml.spec import MAX_HOSTS

TICK_S, SETTLED_TICK_S = 0.1, 1.0
"""The interval between two decisions, and that of a member that has nothing to decide. News wakes that one at once."""
VOTER_PAUSE_S: Final = 0.25
"""Interval between a voter's calls to the endpoint. It must stay well below ``gathering.QUIET_S``."""
MAX_CONNECTIONS: Final = 2 * MAX_HOSTS
"""The limit in each direction. Members keep their connections to the voters, and so notice at once when one exits."""
OTHER_FILES: Final = 768
"""The descriptors that are left for the launcher's other work."""
MAX_WARNINGS: Final = 16
STOP_LIMIT_S: Final = 2.0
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
        self._callers, self._file_limit = 0, open_files.limit()
        self._has_news = asyncio.Event()
        """An event that is set, and replaced, whenever the others should hear this launcher's status at once."""
        self._warnings: set[str] = set()
        self._wake: Callable[[], object] = lambda: None
        """Ends the wait for the next tick, from any thread."""
        contact.listen(MAX_CONNECTIONS)
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run()), name="rendezvous", daemon=True
        )
        self._thread.start()

    @contextlib.contextmanager
    def knowledge(self) -> Iterator[RendezvousState]:
        """Acquire the lock and yield the shared ``RendezvousState``."""
        with self._lock:
            was_settled = self._knowledge.is_settled
            try:
                yield self._knowledge
            finally:
                if was_settled and not self._knowledge.is_settled:
                    self._wake()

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
        self._wake()
        self._thread.join(STOP_LIMIT_S)
        open_files.set_limit(self._file_limit)  # the ranks of a later node inherit it

    async def _run(self) -> None:
        await self._serve(self._contact)
        tasks = {"": asyncio.create_task(self._attend_endpoint())}
        known_turn: object = None
        known_news: object = None
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(woken.set)

        self._wake = wake
        try:
            while not self._stop.is_set():
                with self.knowledge() as state:
                    state.advance(f"run-{secrets.token_hex(8)}", time.monotonic(), time.time())
                    peers = state.contacts(time.monotonic())[:MAX_CONNECTIONS]
                    news, status, is_settled = state.news, state.status, state.is_settled
                    turn = status.end, state.error, status.run and status.run.cluster_id
                if turn != known_turn:
                    known_turn = turn
                    self.on_news()
                if news != known_news:
                    known_news, had_news, self._has_news = news, self._has_news, asyncio.Event()
                    had_news.set()
                open_files.raise_limit_to(OTHER_FILES + self._callers + len(peers) + status.crowd)
                self._contacts = {peer.name for peer in peers}
                for name in [name for name, task in tasks.items() if task.done()]:
                    tasks.pop(name).result()
                for peer in peers:
                    if peer.name not in tasks:
                        tasks[peer.name] = asyncio.create_task(self._attend_peer(peer))
                await wait_and_clear(woken, SETTLED_TICK_S if is_settled else TICK_S)
        finally:
            for server in self._servers:
                server.close()

    async def _attend_endpoint(self) -> None:
        """Listen at the rendezvous endpoint if this launcher hosts it, and poll it."""
        while not self.has_told_end.is_set():
            with self.knowledge() as state:
                status, is_due, pace = state.status, state.calls_endpoint, state.pace
            if is_due:
                await self._call_endpoint(
                    may_listen=not (status.listens or status.end or status.is_leaving)
                )
            if status.end:
                self.has_told_end.set()
            rested_s = time.monotonic() + (VOTER_PAUSE_S if status.votes else pace.pause_s)
            while time.monotonic() < rested_s and not self.status.end:
                await self._pause(rested_s - time.monotonic(), self._has_news)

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
        answered_s, has_exited, has_news = -math.inf, False, self._has_news
        try:
            async with self._connection(peer.contact) as channel:
                while True:
                    has_news = self._has_news
                    reply = await self._exchange(channel)
                    answered_s = time.monotonic()
                    with self.knowledge() as state:
                        state.peer_replied(peer, reply, answered_s)
                        is_member, pause_s = state.status.run is not None, state.peer_pause_s
                    if not is_member or peer.name not in self._contacts:
                        break
                    await self._pause(pause_s, has_news, channel)
        except KeyMismatch as error:
            self._refuse(f"The run on {peer.host} {error}: {self._access.advice}.")
        except ConnectionRefusedError:
            has_exited = True
        except (EOFError, ConnectionResetError, BrokenPipeError):
            # A removed container refuses no connection, since its address vanishes with it.
            has_exited = time.monotonic() - answered_s < IDLE_S / 2
        except OSError:  # a timeout does not prove that the peer has left
            with self.knowledge() as state:
                state.peer_was_silent(peer)
        with self.knowledge() as state:
            if has_exited:
                state.peer_replied(peer, None, time.monotonic())
            pause_s = state.peer_pause_s
        await self._pause(pause_s, has_news)

    async def _pause(
        self, seconds: float, has_news: asyncio.Event, channel: Channel | None = None
    ) -> None:
        """Wait until the time is up or there is news. Raise ``EOFError`` as soon as the peer on ``channel`` hangs up."""
        waits = [has_news.wait(), *([channel.await_hang_up()] if channel else ())]
        tasks = [asyncio.ensure_future(wait) for wait in waits]
        try:
            await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        if error := next((result for result in results if isinstance(result, Exception)), None):
            raise error

    @contextlib.asynccontextmanager
    async def _connection(self, address: Address) -> AsyncIterator[Channel]:
        reader, writer = await network.connect(address)
        with contextlib.closing(writer):
            channel = Channel(reader, writer)
            async with asyncio.timeout(self._options.exchange_timeout_s):
                await channel.authenticate(self._access.key, is_caller=True)
            with self.knowledge() as state:
                state.reached_at(channel.local_address)
            try:
                yield channel
            finally:
                if not self._stop.is_set():
                    channel.say_goodbye()

    async def _exchange(self, channel: Channel) -> Status:
        async with asyncio.timeout(self._options.exchange_timeout_s):
            await channel.send(self.status)
            return await channel.receive()

    async def _serve(self, listener: socket.socket) -> None:
        try:
            listener.listen(MAX_CONNECTIONS)
        except OSError:
            listener.close()
            raise
        # A load balancer before the endpoint may hang up too.
        accept = partial(self._accept, is_direct=listener is self._contact)
        server = await asyncio.start_server(accept, sock=listener, backlog=MAX_CONNECTIONS)
        self._servers.append(server)

    async def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_direct: bool
    ) -> None:
        self._callers += 1
        caller, heard_s = None, -math.inf
        try:
            if self._callers <= min(MAX_CONNECTIONS, open_files.limit() - OTHER_FILES // 4):
                channel = Channel(reader, writer)
                async with asyncio.timeout(self._options.exchange_timeout_s):
                    await channel.authenticate(self._access.key, is_caller=False)
                while True:
                    async with asyncio.timeout(IDLE_S):
                        caller, heard_s = await channel.receive(), time.monotonic()
                        await self._answer(caller, channel)
        except KeyMismatch as error:
            address = (writer.get_extra_info("peername") or "?")[0].removeprefix("::ffff:")
            self._warn(f"turned away {address}, which {error}")
        except EOFError:
            if caller and is_direct and time.monotonic() - heard_s < IDLE_S / 2:
                with self.knowledge() as state:
                    state.caller_hung_up(caller, time.monotonic())
        except (OSError, asyncio.CancelledError):
            pass  # callers try again; asyncio would print a cancellation as an error
        finally:
            self._callers -= 1
            writer.close()

    async def _answer(self, caller: Status, channel: Channel) -> None:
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
