"""The types that define a stage: a group of metrics and the processes needed to measure them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from msgspec import Struct

from bench.compare.sides import Side
from bench.data.samples import Corpus
from bench.processes import Broken
from bench.table import Better
from distroml.local_cluster import LocalCluster


class Scale(Struct, frozen=True, kw_only=True):
    """The number of rounds, and the amount of work in each turn."""

    rounds: int
    more_rounds: int
    """The extra rounds to run if a metric looks worse but the result is inconclusive."""
    kills: int
    steps_s: float
    submit_s: float
    read_s: float
    read_jobs: int
    state_bytes: int
    corpus: Corpus


class Figure(Struct, frozen=True):
    """A compared metric, which becomes one row of the table."""

    part: str
    """The name of the metric's part, for ``--only``."""
    quantity: str
    unit: str
    better: Better
    judged: bool = True
    """Whether the metric gets a verdict. Metrics that only break down another one do not."""


class Setup(Struct, frozen=True, kw_only=True):
    """The inputs for starting a stage on one version."""

    side: Side
    scale: Scale
    parts: frozenset[str]
    """The names of the requested parts."""
    directory: Path
    """An empty scratch directory, which is removed afterwards."""


Values = dict[Figure, float]
Turn = Callable[[int], Awaitable[Values]]
"""A function that measures once, given the round number. It must leave the machine idle for the other version."""


class Stage(Struct, frozen=True, kw_only=True):
    """A group of metrics with a shared setup. It is started once per version, and the versions then take turns."""

    figures: tuple[Figure, ...]
    start: Callable[[Setup], AbstractAsyncContextManager[Turn]]
    usual_s: float
    """The typical duration of all rounds of both versions on two idle cores. The time limit is split in proportion."""
    needs: tuple[str, ...] = ()
    """The modules that a version must have for the stage to apply."""
    missing_here: Callable[[], str] = str
    """A function that returns why this machine cannot run the stage, or an empty string."""


@asynccontextmanager
async def cluster_of(
    side: Side, directory: Path, *, nodes: int, slots: int
) -> AsyncIterator[LocalCluster]:
    """Run a local cluster of the given version.

    Raises:
        Broken: the block failed and a node had exited. The message includes the tail of its log.
    """
    cluster = LocalCluster(directory, nodes=nodes, slots=slots, environ=side.environ)
    try:
        async with cluster:
            try:
                side.verify(*(node.pid for node in cluster.nodes.values()))
                yield cluster
            except Exception as error:
                for node in cluster.nodes.values():
                    if not node.running:
                        message = (
                            f"node {node.name} ended with {node.exit_code}:\n{node.log_tail()}"
                        )
                        raise Broken(message) from error
                raise
    finally:
        for node in cluster.nodes.values():
            if node.exit_code:  # its workers would wait for it to come back
                node.power_off()
