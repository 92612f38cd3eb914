"""A node whose start fails says why and ends, whatever its parts do while they stop."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from distroml.consensus.transport.peers import Address, PeerLinks
from distroml.errors import ConfigError
from distroml.node import exits
from distroml.node.registration import Reincarnate

HANGS = """
import asyncio
from distroml.errors import ConfigError
from distroml.node import exits

async def start():
    async with exits.stopping_parts() as stack:
        stack.push_async_callback(asyncio.Event().wait)
        raise ConfigError("the port is taken")

exits.STOP_LIMIT_S = 0.05
asyncio.run(start())
"""


async def test_links_close_although_a_connection_never_got_its_transport() -> None:
    links = PeerLinks(
        name="a", incarnation=1, cluster_id="c", listen=Address("127.0.0.1", 0), peers={}
    )
    await links.start()
    accepted = links._accept()  # as asyncio leaves it if the listener closes in that moment
    await asyncio.wait_for(links.close(), 10)
    assert accepted.closed.done()


@pytest.mark.slow
def test_a_part_that_never_stops_keeps_neither_the_error_nor_the_process() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", HANGS], capture_output=True, text=True, timeout=60
    )
    assert ended.returncode == ConfigError.exit_code
    assert "the port is taken" in ended.stderr


@pytest.mark.parametrize("error", [ConfigError("the port is taken"), Reincarnate(2)])
async def test_a_part_that_fails_to_stop_does_not_hide_the_error(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit, stopped = asyncio.get_running_loop().create_future(), []
    monkeypatch.setattr(exits, "force_exit_after", lambda *_: limit)

    async def start() -> None:
        async with exits.stopping_parts() as stack:
            stack.callback(stopped.append, "first")
            stack.callback(lambda: 1 / 0)
            raise error

    with pytest.raises(type(error)):
        await start()
    assert stopped == ["first"]
    assert limit.cancelled() == isinstance(error, Reincarnate), "only that process goes on"
