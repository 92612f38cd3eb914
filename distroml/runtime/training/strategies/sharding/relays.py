"""Routes deliveries so that each crosses from one host to another as seldom as the order of its terms allows.

A copy goes to one rank of each host, which hands it to the others there. A sum passes from host to host, and each adds its terms
to it, which is the order that it has anyway. Then the network carries no more than it would for a ring. All ranks work out the
same hops.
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
"""Stand among the numbers of terms for what an earlier hop has left with a rank: a sum so far; the delivery itself."""
MIN_CHUNK_BYTES = 1024 * 1024
"""A large sum travels in chunks, one behind the other, so that all hosts work at the same time."""


class Hop(NamedTuple):
    """The key of a delivery that does a part of another one's work."""

    whole: Delivery
    rows: slice | None
    """None: all."""
    chunk: int
    """The same for the hops that pass one sum on."""
    terms: tuple[int, ...]
    """The number that each of its terms has in ``whole``."""
    is_result: bool
    """False: its target gets a partial sum."""


class _Leg(NamedTuple):
    terms: tuple[int, ...]
    sources: tuple[int, ...]
    targets: tuple[int, ...]
    is_result: bool = True


def relayed(deliveries: Iterable[Delivery], hosts: Sequence[Hashable]) -> list[list[Delivery]]:
    """Phases of deliveries whose keys are ``Hop``s. Each phase needs the ones before it.

    Args:
        hosts: of each rank.
    """
    phases: dict[int, list[Delivery]] = defaultdict(list)
    chunk = 0
    for whole in (one for one in deliveries if one.targets):
        legs = _legs(whole, hosts)
        adders = sum(len(leg.terms) > 1 for leg in legs)
        for delay, (rows, shape) in enumerate(_chunks(whole, adders)):
            chunk += 1
            for phase, leg in enumerate(legs, delay):
                hop = Hop(whole, rows, chunk, leg.terms, leg.is_result)
                parts = _by_host(leg, hosts) if leg.terms == (RESULT,) else [leg]
                phases[phase] += [
                    Delivery(hop, shape, whole.dtype, one.sources, one.targets) for one in parts
                ]
    return [phases[phase] for phase in sorted(phases)]


def _legs(whole: Delivery, hosts: Sequence[Hashable]) -> list[_Leg]:
    """What has to happen one after the other. The last leg may have a source on each host."""
    first_of_host = _entries(whole, hosts)
    direct = _Leg(tuple(range(len(whole.sources))), whole.sources, tuple(first_of_host))
    legs = [direct]
    # Half precision is rounded once, at the end, so its sum cannot be passed on halfway.
    if len(whole.sources) > 1 and summing_dtype(whole.dtype) == whole.dtype:
        legs = min(legs, _chain(direct, hosts), key=lambda some: _crossings(some, hosts))
    if others := tuple(rank for rank in whole.targets if rank not in first_of_host):
        legs.append(_Leg((RESULT,), direct.targets, others))
    return legs


def _entries(whole: Delivery, hosts: Sequence[Hashable]) -> list[int]:
    """The targets that get it first: one on each host, another one for each source, and all on the host of a copy."""
    by_host: dict[Hashable, list[int]] = defaultdict(list)
    for rank in whole.targets:
        by_host[hosts[rank]].append(rank)
    source = whole.sources[0]
    near = by_host.pop(hosts[source], []) if len(whole.sources) == 1 else []
    return near + [ranks[source % len(ranks)] for ranks in by_host.values()]


def _chain(direct: _Leg, hosts: Sequence[Hashable]) -> list[_Leg]:
    """One leg for each run of terms that are on one host."""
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
    return sum(hosts[one] != hosts[to] for leg in legs for one in leg.sources for to in leg.targets)


def _by_host(leg: _Leg, hosts: Sequence[Hashable]) -> Iterator[_Leg]:
    for source in leg.sources:
        if near := tuple(rank for rank in leg.targets if hosts[rank] == hosts[source]):
            yield leg._replace(sources=(source,), targets=near)


def _chunks(whole: Delivery, most: int) -> list[tuple[slice | None, tuple[int, ...]]]:
    """The rows and the shape of each."""
    size_bytes = math.prod(whole.shape) * whole.dtype.itemsize
    count = min(most, size_bytes // MIN_CHUNK_BYTES, *whole.shape[:1])
    if count <= 1:
        return [(None, whole.shape)]
    length, *others = whole.shape
    edges = (length * number // count for number in range(count + 1))
    return [(slice(begin, end), (end - begin, *others)) for begin, end in pairwise(edges)]
