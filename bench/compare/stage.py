"""What a stage is: the processes of one side that some figures need, and the turns that are taken on them."""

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
    """How much is measured. All but the rounds is of one turn."""

    rounds: int
    more_rounds: int
    """Follow if a figure looks worse, but not clearly."""
    kills: int
    steps_s: float
    submit_s: float
    read_s: float
    read_jobs: int
    state_bytes: int
    corpus: Corpus


class Figure(Struct, frozen=True):
    """One row of the table."""

    part: str
    """Its name for ``--only``."""
    quantity: str
    unit: str
    better: Better
    judged: bool = True
    """False for one that only explains another."""


class Setup(Struct, frozen=True, kw_only=True):
    """What a stage works with."""

    side: Side
    scale: Scale
    parts: frozenset[str]
    """Those that are wanted."""
    directory: Path
    """Empty at first, removed afterwards."""


Values = dict[Figure, float]
Turn = Callable[[int], Awaitable[Values]]
"""Measures once, in the round of that number. Afterwards the side is idle, so that the other one has the machine."""


class Stage(Struct, frozen=True, kw_only=True):
    """Both sides have their own while they take turns."""

    figures: tuple[Figure, ...]
    start: Callable[[Setup], AbstractAsyncContextManager[Turn]]
    usual_s: float
    """Of both sides and all rounds on two quiet cores. The time limit is shared out in proportion."""
    needs: tuple[str, ...] = ()
    """Modules without which a version does not have what is measured."""
    missing_here: Callable[[], str] = str
    """Returns why this machine cannot run the stage, or nothing."""


@asynccontextmanager
async def cluster_of(
    side: Side, directory: Path, *, nodes: int, slots: int
) -> AsyncIterator[LocalCluster]:
    """Nodes of that version.

    Raises:
        Broken: the block failed and a node had ended; with the end of its log.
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
                        said = f"node {node.name} ended with {node.exit_code}:\n{node.log_tail()}"
                        raise Broken(said) from error
                raise
    finally:
        for node in cluster.nodes.values():
            if node.exit_code:  # its workers would wait for it to come back
                node.power_off()
