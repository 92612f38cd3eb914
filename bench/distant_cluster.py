"""Real nodes in network namespaces, with TLS and the same latency between all of them.

Only outgoing packets are delayed, so a client's request arrives at once and its response takes the one-way delay.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from chaos.network import Impairment, Network
from chaos.processes import ROOT, environ_of, own_mark
from distroml.local_cluster import LocalCluster

MANUAL = ROOT / "docs/cluster/deploy.md"
DISTANCE = 0
"""The fault number under which the delays are registered in ``Network``. Actual faults must use others."""


def manual_flags() -> dict[int, list[str]]:
    """Parse the recommended node flags from the manual, by one-way delay in milliseconds."""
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
    """Run a cluster with delayed links. The delays are in place before the nodes first connect.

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
    """Configure each node to run in its namespace, on the same ports.

    The certificates do not cover the new addresses, so the API uses plain HTTP.
    """
    moved = {
        at: at.replace("127.0.0.1", network.addresses[name])
        for name, node in cluster.nodes.items()
        for at in (node.peer_address, node.url.removeprefix("https://"))
    }

    def move(text: str) -> str:
        return re.sub(r"127\.0\.0\.1:\d+", lambda match: moved[match[0]], text)

    cluster.ca_file = None
    for name, node in cluster.nodes.items():
        node.launcher = network.inside(name)
        node.arguments = [move(word) for word in node.arguments if word != "--https"]
        node.peer_address = move(node.peer_address)
        node.url = move(node.url).replace("https:", "http:")
