"""Routes copies and sums so that they cross between hosts as rarely as the summation order allows.

A copy goes to one rank of each host, which forwards it to the others there. A running sum passes from host to host, and
each host adds its terms in their original order. The network then carries no more than it would for a ring. All ranks
compute the same hops.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from distroml.runtime.training.communication.collectives import summing_dtype
from distroml.runtime.training.strategies.sharding.rounds import Delivery

PARTIAL_SUM, RESULT = -1, -2
"""Pseudo term numbers for what an earlier hop left on a rank: a running sum, or the finished result."""
MIN_CHUNK_BYTES = 1024 * 1024
"""The minimum size of the chunks in which a large sum is pipelined, so that all hosts work at once."""


class Hop(NamedTuple):
    """The key of one relay step of a larger delivery, ``whole``."""

    whole: Delivery
    rows: slice | None
    """The rows that this hop carries, or None for all."""
    chunk: int
    """An identifier shared by the hops that pass on the same running sum."""
    terms: tuple[int, ...]
    """The index in ``whole`` of each of this hop's terms."""
    is_result: bool
    """Whether the targets receive the final result rather than a partial sum."""


class _Leg(NamedTuple):
    terms: tuple[int, ...]
    sources: tuple[int, ...]
    targets: tuple[int, ...]
    is_result: bool = True


def relayed(deliveries: Iterable[Delivery], hosts: Sequence[Hashable]) -> list[list[Delivery]]:
    """Split deliveries into sequential phases of relay steps, keyed by ``Hop``, that minimize traffic between hosts.

    Args:
        hosts: the host of each rank.
    """
    phases: dict[int, list[Delivery]] = defaultdict(list)
    chunk = 0
    for whole in (delivery for delivery in deliveries if delivery.targets):
        legs = _legs(whole, hosts)
        adders = sum(len(leg.terms) > 1 for leg in legs)
        for delay, (rows, shape) in enumerate(_chunks(whole, adders)):
            chunk += 1
            for phase, leg in enumerate(legs, delay):
                hop = Hop(whole, rows, chunk, leg.terms, leg.is_result)
                parts = _by_host(leg, hosts) if leg.terms == (RESULT,) else [leg]
                phases[phase] += [
                    Delivery(hop, shape, whole.dtype, part.sources, part.targets) for part in parts
                ]
    return [phases[phase] for phase in sorted(phases)]


def _legs(whole: Delivery, hosts: Sequence[Hashable]) -> list[_Leg]:
    """Return the sequential legs of a delivery's route. The last leg may have a source on each host."""
    first_of_host = _entries(whole, hosts)
    direct = _Leg(tuple(range(len(whole.sources))), whole.sources, tuple(first_of_host))
    legs = [direct]
    # Half precision is rounded once, at the end, so its sum cannot be passed on halfway.
    if len(whole.sources) > 1 and summing_dtype(whole.dtype) == whole.dtype:
        legs = min(legs, _chain(direct, hosts), key=lambda route: _crossings(route, hosts))
    if others := tuple(rank for rank in whole.targets if rank not in first_of_host):
        legs.append(_Leg((RESULT,), direct.targets, others))
    return legs


def _entries(whole: Delivery, hosts: Sequence[Hashable]) -> list[int]:
    """Return the targets that receive a delivery first, and relay it within their hosts.

    There is one per host, varied by source to spread the load. A plain copy goes directly to all targets on its own
    host.
    """
    by_host: dict[Hashable, list[int]] = defaultdict(list)
    for rank in whole.targets:
        by_host[hosts[rank]].append(rank)
    source = whole.sources[0]
    near = by_host.pop(hosts[source], []) if len(whole.sources) == 1 else []
    return near + [ranks[source % len(ranks)] for ranks in by_host.values()]


def _chain(direct: _Leg, hosts: Sequence[Hashable]) -> list[_Leg]:
    """Return a route that passes a running sum along, with one leg per run of terms on the same host."""
    legs: list[_Leg] = []
    terms: tuple[int, ...] = ()
    sources: tuple[int, ...] = ()
    target = direct.targets[0]
    for host, run in groupby(direct.terms, lambda term: hosts[direct.sources[term]]):
        own = tuple(run)
        ranks = tuple(direct.sources[term] for term in own)
        adder = target if hosts[target] == host else ranks[target % len(ranks)]
        legs.append(_Leg(terms + own, sources + ranks, (adder,), is_result=False))
        terms, sources = (PARTIAL_SUM,), (adder,)
    if sources == direct.targets:
        return [*legs[:-1], legs[-1]._replace(is_result=True)]
    return [*legs, _Leg(terms, sources, direct.targets)]


def _crossings(legs: Iterable[_Leg], hosts: Sequence[Hashable]) -> int:
    return sum(
        hosts[source] != hosts[to] for leg in legs for source in leg.sources for to in leg.targets
    )


def _by_host(leg: _Leg, hosts: Sequence[Hashable]) -> Iterator[_Leg]:
    for source in leg.sources:
        if near := tuple(rank for rank in leg.targets if hosts[rank] == hosts[source]):
            yield leg._replace(sources=(source,), targets=near)


def _chunks(whole: Delivery, most: int) -> list[tuple[slice | None, tuple[int, ...]]]:
    """Split a delivery into at most ``most`` chunks, and return the rows and shape of each."""
    size_bytes = math.prod(whole.shape) * whole.dtype.itemsize
    count = min(most, size_bytes // MIN_CHUNK_BYTES, *whole.shape[:1])
    if count <= 1:
        return [(None, whole.shape)]
    length, *others = whole.shape
    edges = (length * number // count for number in range(count + 1))
    return [(slice(begin, end), (end - begin, *others)) for begin, end in pairwise(edges)]
