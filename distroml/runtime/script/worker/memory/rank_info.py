"""Pure selection of the other node that stores a copy of each rank's memory snapshot."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from distroml.model.layout.placement import layout_of_shards
from distroml.model.nodes.locations import dividing_tiers
from distroml.runtime.control.messages import Join
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.script.worker.processes.addresses import Offer, given_up
from distroml.spec import JobSpec


def rank_info_of(join: Join, spec: JobSpec, store: str, offers: Sequence[Offer] = ()) -> RankInfo:
    """Return a rank's identity and topology, including which rank backs up each rank's memory snapshot.

    Ranks are paired as for a sharded adapter. Failure domains are those of the outermost tier that separates every
    pair, or else the nodes.
    """
    nodes, locations = join.nodes or ("",) * join.world_size, join.rank_locations
    holders = layout_of_shards(spec, join.world_size, nodes, locations).holders
    buddies = tuple(ranks[min(1, len(ranks) - 1)] for ranks in holders)
    tiers = (
        [location.domain(tier) for location in locations] for tier in dividing_tiers(locations)
    )
    apart = (
        domains
        for domains in tiers
        if all(domains[rank] != domains[buddy] for rank, buddy in enumerate(buddies))
    )
    return RankInfo(
        generation=join.generation,
        rank=join.rank,
        host=join.host,
        store=store,
        nodes=_numbered(nodes),
        domains=_numbered(next(apart, nodes)),
        buddies=buddies,
        failed_at_start=any(offer.last_start.failed_at_start for offer in offers),
        has_raised=any(offer.last_start.has_raised for offer in offers),
        failed_again=any(offer.last_start.is_again for offer in offers),
        has_save=any(offer.saves for offer in offers),
        given_up=given_up(join, offers),
        may_repeat=join.may_repeat,
    )


def _numbered(names: Sequence[Hashable]) -> tuple[int, ...]:
    numbers: dict[Hashable, int] = {}
    return tuple(numbers.setdefault(name, len(numbers)) for name in names)
