"""Messages about where a packed or spread job runs, and why it waits. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from distroml.model.nodes.locations import PLURALS, Location, domain_text
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest, most_ranks

TO_RELAX: Final = "leave out topology.required"


def condition(wish: TopologyRequest | None) -> str:
    """Return the topology suffix for a message like ``needs 8 slots``, such as ``in one rack``."""
    if wish is None:
        return ""
    within = f" in one {wish.within}" if wish.within else ""
    return within + (f", at most {wish.half} in each {wish.capped}" if wish.capped else "")


def scattered(wish: TopologyRequest | None, least: int, hosts: Sequence[Host]) -> str:
    """Explain that ``least`` slots are free but in the wrong domains; otherwise return ""."""
    if wish is None or not wish.required:
        return ""
    most = most_ranks(wish, hosts)
    if most >= least or most_ranks(None, hosts) < least:
        return ""
    return f"as they lie, it could use {most} of them"


def never_fits(most: int) -> str:
    """Return advice for a job that would not fit its required domains even if they were empty."""
    return (
        f"the nodes hold {most} in that way, so other jobs go first: start more nodes, ask for fewer workers, "
        f"or {TO_RELAX}"
    )


def whereabouts(wish: TopologyRequest | None, ranks: Sequence[Location]) -> str:
    """Describe where the ranks actually are, for example as ``in zone west, over 3 racks``."""
    tiers = filter(None, (wish.pack, wish.spread)) if wish else ()
    return ", ".join(_at_tier(tier, ranks) for tier in tiers)


def _at_tier(tier: str, ranks: Iterable[Location]) -> str:
    counts = Counter(location.domain(tier) for location in ranks)
    if not any(name for _, name in counts):
        return f"its nodes have no label {tier}"
    if len(counts) == 1:
        return f"in {domain_text(next(iter(counts)), tier)}"
    return f"over {len(counts)} {PLURALS[tier]} with up to {max(counts.values())} in one"
