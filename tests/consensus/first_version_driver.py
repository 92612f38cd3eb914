"""Runs under the first version that can be upgraded: applies what it is given and says what it makes of it.

Reads and writes MessagePack, each message after its length. ``first_version`` starts it.
"""

from __future__ import annotations

import asyncio
import io
import logging
import struct
import sys
import typing
from pathlib import Path
from typing import Any

import msgspec

import distroml
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState, digest_state
from distroml.spec import JobSpec

if (Path(distroml.__file__).parent / "consensus/transport").is_dir():  # since the modules moved
    from distroml.consensus.transport.authentication import ClusterKeys, LinkSecurity
    from distroml.consensus.transport.peers import Address, Channel, PeerLinks
    from distroml.model.commands import AnyCommand, Entry
else:
    from distroml.commands import AnyCommand, Entry
    from distroml.consensus.authentication import ClusterKeys, LinkSecurity
    from distroml.consensus.peers import Address, Channel, PeerLinks

LINK_LIMIT_S = 20.0


def applied(blob: bytes | None, entries: list[bytes]) -> tuple[list[str], list[Any], bytes]:
    """The digest and the outcome after each entry, from a snapshot on, and a snapshot of what came of them."""
    replica, outcomes, digests = Replica(), [], []
    replica.listen(lambda entry, outcome, events: outcomes.append(outcome))
    if blob is not None:
        replica.restore(1, blob)
        digests.append(digest_state(replica.state))
    for data in entries:
        replica.apply(replica.state.index + 1, data)
        digests.append(digest_state(replica.state))
    return digests, outcomes, replica.snapshot()


def fields() -> dict[str, list[str]]:
    """The fields of everything that is in the log or in the state, by the name of its type."""
    found: dict[str, list[str]] = {}
    waiting: list[Any] = [Entry, AnyCommand, ClusterState]
    while waiting:
        kind = waiting.pop()
        waiting += typing.get_args(kind)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            known = msgspec.structs.fields(kind)
            if kind.__name__ not in found:
                waiting += [one.type for one in known]
            found[kind.__name__] = [one.name for one in known]
    return found


def specification(given: bytes) -> bytes:
    """What the digest of a request to submit a job is made of."""
    spec = msgspec.json.decode(given, type=JobSpec)
    return msgspec.json.encode(spec, order="deterministic")


def link(port: int, to: int, key: bytes) -> tuple[list[str], str]:
    """Node b connects with node a, is greeted, answers, and goes on until it is let in no more: what it got and why."""
    return asyncio.run(_link(port, to, key))


async def _link(port: int, to: int, key: bytes) -> tuple[list[str], str]:
    said, refused = io.StringIO(), asyncio.Event()
    handler = logging.StreamHandler(said)
    handler.addFilter(lambda record: "was refused" not in record.getMessage() or not refused.set())
    logging.getLogger("distroml").addHandler(handler)
    links = PeerLinks(
        name="b",
        incarnation=1,
        cluster_id="test",
        listen=Address("127.0.0.1", port),
        peers={"a": Address("127.0.0.1", to)},
        security=LinkSecurity(keys=ClusterKeys(key)),
    )
    heard: list[str] = []

    def greeted(peer: str, body: bytes) -> None:
        heard.append(body.decode())
        links.send(peer, Channel.REPORT, b"good day")

    links.subscribe(Channel.REPORT, greeted)
    await links.start()
    try:
        async with asyncio.timeout(LINK_LIMIT_S):
            await refused.wait()
    finally:
        # That version may wait for ever for a connection that it was just accepting.
        await asyncio.wait([asyncio.create_task(links.close())], timeout=1.0)
    return heard, said.getvalue()


_FUNCTIONS = {one.__name__: one for one in (applied, fields, specification, link)}


def main() -> None:
    """Answer one request after the other until there are no more."""
    asked, answers = sys.stdin.buffer, sys.stdout.buffer
    while head := asked.read(4):
        name, *given = msgspec.msgpack.decode(asked.read(*struct.unpack(">I", head)))
        answer = msgspec.msgpack.encode(_FUNCTIONS[name](*given))
        answers.write(struct.pack(">I", len(answer)) + answer)
        answers.flush()


if __name__ == "__main__":
    main()
