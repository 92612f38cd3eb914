"""One real voter serves a thousand callers over real sockets, and an ordinary member among them rests."""

import asyncio
import contextlib
import subprocess
import sys

import msgspec
import pytest
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.common.host import open_files
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.messages import End, Status
from distroml.launcher.rendezvous.transport.calls import StatusExchange
from distroml.launcher.rendezvous.transport.keys import Access
from distroml.launcher.rendezvous.transport.wire import Channel
from tests.launcher.launches import until
from tests.launcher.rendezvous.test_decisions import observe, running

pytestmark = pytest.mark.integration

CALLERS, KEY = 1023, bytes(range(32))


async def call_at_once(port, member):
    """Connect all callers, and say how many got an answer. The even ones say goodbye before this process exits."""

    async def call(number):
        channel = Channel(*await asyncio.open_connection("127.0.0.1", port))
        await channel.authenticate(KEY, is_caller=True)
        await channel.send(replace(member, peer=replace(member.peer, name=f"m{number}")))
        assert (await channel.receive()).is_in(member.run)
        return channel

    channels = await asyncio.gather(*map(call, range(CALLERS)))
    for channel in channels[::2]:
        channel.say_goodbye()
    print(len(channels))


def test_a_voter_with_the_usual_limit_of_open_files_serves_all_hosts():
    with contextlib.ExitStack() as stack:
        endpoint, contact = (stack.enter_context(network.bound("127.0.0.1", 0)) for _ in range(2))
        words = f"--nnodes 1 --master-port {endpoint.getsockname()[1]}"
        voter, member = running("ab", words, voters="a")
        voter.update(crowd=CALLERS)
        observe(voter, "a", 4, hosts=["a", *(f"m{number}" for number in range(CALLERS))])
        stack.callback(open_files.set_limit, open_files.limit())
        open_files.set_limit(1024)
        calls = StatusExchange(voter, Access(KEY, "127.0.0.1"), contact, pytest.fail)
        stack.callback(calls.close)
        status = msgspec.json.encode(member.status).decode()
        command = [sys.executable, "-m", __name__, str(contact.getsockname()[1]), status]
        assert int(subprocess.check_output(command, timeout=120)) == CALLERS

        def gone():
            with calls.knowledge() as state:
                return {number for number in range(CALLERS) if state.has_left(f"m{number}")}

        until(lambda: gone() == set(range(1, CALLERS, 2)))


def test_a_settled_member_sleeps_until_it_has_news(monkeypatch):
    monkeypatch.setattr("distroml.launcher.rendezvous.transport.calls.SETTLED_TICK_S", 3600.0)
    with contextlib.ExitStack() as stack:
        contact = stack.enter_context(network.bound("127.0.0.1", 0))
        member = running("ab", "--nnodes 1", voters="a")[1]
        member.update(crowd=CALLERS)
        observe(member, "a", 4, hosts=["a", "b", *(f"m{number}" for number in range(CALLERS))])
        ticks, turns = [], []
        monkeypatch.setattr(member, "contacts", lambda now_s: ticks.append(now_s) or [])
        monkeypatch.setattr(StatusExchange, "_attend_endpoint", lambda _: asyncio.Event().wait())
        calls = StatusExchange(member, Access(KEY, "127.0.0.1"), contact, pytest.fail)
        stack.callback(calls.close)
        calls.on_news = lambda: turns.append(calls.status.end)
        until(lambda: ticks)
        with calls.knowledge() as state:
            assert state.is_settled
            state.end(end := End(0, "finished"))
        until(lambda: end in turns)


if __name__ == "__main__":
    open_files.raise_limit()
    asyncio.run(call_at_once(int(sys.argv[1]), decode_json(sys.argv[2].encode(), type=Status)))
