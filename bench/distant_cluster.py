"""Real nodes in network namespaces, each the same distance from all others, with TLS between them.

All that a node sends is delayed, also to clients: a response takes the one-way delay, and a request no time.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from chaos.network import Impairment, Network
from chaos.processes import ROOT, environ_of, own_mark
from distroml.local_cluster import LocalCluster

MANUAL = ROOT / "docs/operations/distance.md"
DISTANCE = 0
"""The number under which the network knows the delays; faults take others."""


def manual_flags() -> dict[int, list[str]]:
    """The flags that the manual gives, by one-way delay in milliseconds."""
    rows = re.findall(r"^\| (\d+) ms \| \d+ ms \| `(.+)` \|$", MANUAL.read_text(), re.MULTILINE)
    return {int(one_way): flags.split() for one_way, flags in rows}


@contextlib.asynccontextmanager
async def distant_cluster(
    directory: Path,
    one_way_ms: float,
    flags: Sequence[str],
    *,
    voters: int = 3,
    learners: int = 0,
    slots: int | Sequence[int] = 0,
    jitter_ms: float = 0.0,
    environ: Mapping[str, str] = {},
) -> AsyncIterator[tuple[LocalCluster, Network]]:
    """The delays are there before the nodes first meet.

    Raises:
        NetworkUnusable: this machine allows no namespaces, or no delays.
    """
    mark = own_mark()
    cluster = LocalCluster(
        directory,
        nodes=voters,
        learners=learners,
        slots=slots,
        arguments=[*flags, "--insecure"],
        environ={**environ_of(mark), **environ},
        tls=True,
    )
    network = Network(mark, list(cluster.nodes))
    try:
        await network.set_up()
        _move_into(network, cluster)
        await network.impair(
            DISTANCE,
            [Impairment(node=n, delay_ms=one_way_ms, jitter_ms=jitter_ms) for n in cluster.nodes],
        )
        async with cluster:
            yield cluster, network
    finally:
        await network.tear_down()


def _move_into(network: Network, cluster: LocalCluster) -> None:
    """Each node keeps its ports, at the address of its namespace. Its certificate lacks that, so the API is plain."""
    moved = {
        at: at.replace("127.0.0.1", network.addresses[name])
        for name, node in cluster.nodes.items()
        for at in (node.peer_address, node.url.removeprefix("https://"))
    }

    def move(text: str) -> str:
        return re.sub(r"127\.0\.0\.1:\d+", lambda found: moved[found[0]], text)

    cluster.ca_file = None
    for name, node in cluster.nodes.items():
        node.launcher = network.inside(name)
        node.arguments = [move(word) for word in node.arguments if word != "--https"]
        node.peer_address = move(node.peer_address)
        node.url = move(node.url).replace("https:", "http:")
