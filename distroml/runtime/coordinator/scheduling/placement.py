"""Where the ranks of one job go: spread over the nodes, beside its survivors.

Pure; ``scheduler`` decides whose turn it is. A gang's nodes must all reach each other and, during an upgrade,
have the same worker version. A job with ``one_node`` gets the best single node, or none.

An elastic job (``fewest`` below ``workers``) fits as soon as its fewest ranks do, and takes what is
free. Survivors of a failed generation keep their nodes, and their ranks if these still exist: they
have the state. Their slots, like those of spares, count as free: the order of the queue protects
them, and agents evict them if the slot goes to another job.

A job with GPUs sees only the slots that come with a GPU (``with_gpus``), and is packed instead of spread.

Where nodes have zones, racks or switches, ranks are numbered along them, and a job's ``Wish`` chooses among them first.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import Usage, of_workers
from distroml.model import Generation, Member
from distroml.model.nodes.locations import NOWHERE, Domain, Location
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed
from distroml.runtime.coordinator.gpu_allocation.ranks import gpus_for
from distroml.runtime.coordinator.scheduling.pending_reason import counted
from distroml.runtime.coordinator.scheduling.topology.choice import in_rounds, shares_of
from distroml.runtime.coordinator.scheduling.topology.free_slots import FreeSlots, Slots, pools_of
from distroml.runtime.coordinator.scheduling.topology.holders import Affinity, Limits, grouped
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.rank_order import in_order, into_gaps
from distroml.runtime.coordinator.scheduling.topology.whole_nodes import line_up
from distroml.runtime.coordinator.scheduling.topology.wishes import Wish, outside, room
from distroml.spec.names import DEFAULT_PROJECT


class Request(Struct, frozen=True, kw_only=True):
    """A job that waits for ``workers`` slots, or ``fewest`` at least."""

    job_id: str
    workers: int
    priority: int
    submit_index: int
    fewest: int = 0
    """0: as many as ``workers``."""
    spares: int = 0
    nodes: int | None = None
    """How many nodes to use, if that many have enough slots; None: all. Scripts that were written
    for one host expect one disk."""
    one_node: bool = False
    whole_nodes: tuple[str, ...] | None = None
    """Set if it takes all slots of a node or none, on at most ``nodes``: those of its last generation, by rank."""
    affinity: Affinity | None = None
    recovering: bool = False
    survivors: tuple[Member, ...] = ()
    """Processes that it has, with the ranks they had."""
    prepared: tuple[str, ...] = ()
    """Nodes of its spares, once for each."""
    held: str = ""
    """Why it may not start yet (backoff); its slots are kept for it meanwhile."""
    held_if_short: str = ""
    """The same, but only if it would start with fewer than ``workers`` or, with ``one_node``, without survivors."""
    project: str = DEFAULT_PROJECT
    gpus: bool = False
    """Whether each of its workers counts as a GPU."""
    admitted: int = 0
    """Ranks that count against the quota already, since it recovers."""
    nominated: bool = False
    """Other jobs were preempted for it."""
    barred: frozenset[str] = frozenset()
    """Nodes on which it cannot run (``eligibility``)."""
    barred_why: str = ""
    avoided: tuple[str, ...] = ()
    """Nodes on which it failed, the latest first (``retries``)."""
    leaves: bool = False
    """It may give up its survivors on the first of these."""
    need: GpuNeed | None = None
    """Set if each of its workers is to be given a GPU."""
    survivor_gpus: tuple[str, ...] = ()
    """What each of ``survivors`` has, if there is a ``need``."""
    prepared_gpus: tuple[str, ...] = ()
    named_gpus: tuple[str, ...] = ()
    """Those that it takes on each of its nodes without being given them."""
    copies: int = 1
    """On how many nodes it wants the pieces of its state."""
    packed: bool = False
    """It takes the fullest ``nodes`` that hold it, which leaves whole nodes for large jobs."""
    wish: Wish | None = None
    left_s: float = math.inf
    """Of its time limit."""
    backfill_s: float = math.inf
    """For how long it could keep its slots, if it may start out of turn."""

    @property
    def requirement(self) -> Wish | None:
        """Its wish, if it would rather wait than do without. One node meets any that it can have."""
        return self.wish if self.wish and self.wish.required and not self.one_node else None

    @property
    def moves_as_a_whole(self) -> bool:
        """Whether it leaves all its survivors if there are no slots beside them."""
        return self.one_node or bool(self.wish and self.wish.within)

    @property
    def least(self) -> int:
        return self.fewest or self.workers

    def usage(self, ranks: int) -> Usage:
        """What its project uses in addition once it has so many ranks."""
        return of_workers(
            max(0, ranks - self.admitted), gpus=self.gpus, jobs=int(not self.recovering)
        )


class Placement(Struct, frozen=True):
    """Where the ranks of a generation go, and its spares."""

    members: tuple[Member, ...]
    joining: tuple[int, ...] = ()
    """Ranks of newcomers."""
    spares: tuple[Member, ...] = ()
    renumbered: tuple[tuple[int, int], ...] = ()
    """Survivors that could not keep their ranks: the new one and the former."""
    gpus: tuple[str, ...] = ()
    """Those of the members, then those of the spares, as in ``Generation``."""
    out_of_turn: bool = False

    def keeps_ranks_of(self, generation: Generation) -> bool:
        """Whether only spares differ. A rank that moves to another GPU of its node is the same member, but joins."""
        return self.members == generation.members and not self.joining

    def with_spares(self, spares: tuple[Member, ...], gpus: Sequence[str]) -> Placement:
        """``gpus`` has an entry for each spare, or none for a job without GPUs."""
        return replace(self, spares=spares, gpus=(*self.gpus[: len(self.members)], *gpus))

    def numbered(self, numbers: Mapping[int, int]) -> Placement:
        """With the ranks in ``numbers`` changed to their values, which are the same ranks in another order."""
        ranks = [numbers.get(one.rank, one.rank) for one in self.members]
        nodes = [
            node for _, node in sorted(zip(ranks, (one.node for one in self.members), strict=True))
        ]
        gpus = [uuid for _, uuid in sorted(zip(ranks, self.gpus, strict=False))]
        return replace(
            self,
            members=_ranked(nodes, {one.node: one for one in self.members}),
            joining=tuple(sorted(numbers.get(rank, rank) for rank in self.joining)),
            gpus=(*gpus, *self.gpus[len(ranks) :]),
        )


def place_with_gpus(
    request: Request, hosts: Sequence[Host], groups: Sequence[Set[str]], needs: Iterable[GpuNeed]
) -> Placement | None:
    """Like ``place_alike``, with GPUs for the one of ``needs`` that keeps most survivors, and then gives most ranks."""
    found = (_with_gpus(replace(request, need=need), hosts, groups) for need in needs)
    return max(filter(None, found), key=_worth, default=None)


def _with_gpus(
    request: Request, hosts: Sequence[Host], groups: Sequence[Set[str]]
) -> Placement | None:
    need, pools = request.need, {host.node: host.gpus for host in hosts}
    assert need is not None
    free = {(node, one.uuid) for node, pool in pools.items() if pool for one in pool.free(need)}
    own = [
        (one, uuid)
        for one, uuid in zip(request.survivors, request.survivor_gpus, strict=True)
        if pools.get(one.node) is None or (one.node, uuid) in free
    ]
    request = replace(request, survivors=tuple(one for one, _ in own))
    if are_gpus_known(hosts):
        request = replace(request, packed=True, nodes=request.nodes or request.copies)
    placed = place_alike(request, pools_of([host.with_gpus(need) for host in hosts], groups))
    if placed is None:
        return None
    former, kept = dict(placed.renumbered), {}
    for member in sorted(placed.members, key=lambda one: one.rank in former):
        if member.rank not in placed.joining:
            was = (member.node, former.get(member.rank, member.rank))
            survivor = next(pair for pair in own if (pair[0].node, pair[0].rank) == was)
            own.remove(survivor)
            kept[member.rank] = survivor[1]
    usable = replace(need, kept=frozenset())
    gpus = gpus_for(placed.members, usable, pools, kept, request.prepared_gpus)
    return replace(placed, gpus=gpus)


def are_gpus_known(hosts: Iterable[Host]) -> bool:
    """Only then may a job be packed: another node may have fewer GPUs than slots."""
    return all(host.gpus is not None for host in hosts if host.slots and not host.closed)


def place_alike(request: Request, pools: Sequence[FreeSlots]) -> Placement | None:
    """Where the ranks of one job go if all must be in one of the ``pools``.

    It does without as many of the nodes that it avoids as it can at no loss.
    """
    usual = _best(request, pools)
    for count in range(len(request.avoided) if usual else 0, 0, -1):
        avoided, left = request.avoided[:count], request.avoided[: int(request.leaves)]
        others = [
            FreeSlots.on(
                replace(host, closed=True) if node in avoided else host
                for node, host in pool.hosts.items()
                if node not in left
            )
            for pool in pools
        ]
        placed = _best(request, others)
        if usual and placed and _is_as_good(request, placed, usual):
            return placed
    return usual


def _is_as_good(request: Request, placed: Placement, usual: Placement) -> bool:
    """As large, with as many survivors unless it leaves them, and for a script on no more nodes."""
    if len(placed.members) < len(usual.members):
        return False
    if len(placed.joining) > len(usual.joining) and not request.leaves:
        return False
    now, before = ({member.node for member in one.members} for one in (placed, usual))
    return request.nodes is None or len(now) <= max(len(before), request.nodes)


def _best(request: Request, pools: Sequence[FreeSlots]) -> Placement | None:
    """The placement that keeps the most survivors, then the one with the most ranks, then the newest version."""
    ideal, best = (min(len(request.survivors), request.workers), request.workers), None
    for pool in _single_nodes(request, pools) if request.one_node else pools:
        found = _place(request, pool)
        if found and (best is None or _worth(found) > _worth(best)):
            best = found
            if _worth(best) >= ideal:
                break  # for a job on one node, each node is a pool
    return best


def _worth(placement: Placement) -> tuple[int, int]:
    return len(placement.members) - len(placement.joining), len(placement.members)


def _single_nodes(request: Request, pools: Iterable[FreeSlots]) -> Iterable[FreeSlots]:
    """Those that hold the job, the preferred first."""
    roomy = [host for pool in pools for host in pool.hosts.values() if host.free >= request.least]
    fit = request.workers if request.packed else None
    roomy.sort(
        key=lambda one: (-one.worker_protocol, not one.ready, *_by_room(one.node, one.free, fit))
    )
    return (FreeSlots.on([host]) for host in roomy)


def place(request: Request, hosts: Iterable[Host]) -> Placement | None:
    """Where the ranks of one job go, or None if they do not fit.

    Survivors stay. Newcomers go where the job has spares, then to the node with fewest of its ranks, then to the
    one with most free slots (then by name), so that counts differ by at most one unless a node is full.
    Newcomers' ranks on a node are adjacent. Without spares, a mesh's groups come before even counts.
    """
    return _place(request, FreeSlots.on(hosts))


def _place(request: Request, pool: FreeSlots) -> Placement | None:
    kept, wish = _kept(request, pool.hosts), request.wish
    if request.whole_nodes is not None:
        return _on_whole_nodes(request, kept, pool.hosts)
    free = pool.beside(one.node for one in kept)
    if wish and wish.within:
        free, kept = _best_domain(request, wish, free, kept)
    if request.recovering:
        # Training stands still meanwhile: do not wait for a cold node if the warm ones suffice.
        warm = free.where(lambda host: host.ready)
        free = warm if _room(wish, warm, kept) >= request.workers - len(kept) else free
    size = min(request.workers, len(kept) + _room(wish, free, kept))
    if size < request.least:
        return None
    return _completed(
        kept[:size],
        size,
        free,
        prepared=request.prepared,
        affinity=request.affinity,
        wish=request.wish,
        nodes=request.nodes,
        packed=request.packed,
    )


def _on_whole_nodes(
    request: Request, kept: Sequence[Member], hosts: Mapping[str, Host]
) -> Placement | None:
    """Fill each chosen node with consecutive ranks. Survivors keep theirs unless the job's size has moved them."""
    own = Counter(one.node for one in kept)
    slots = {
        node: host.slots
        for node, host in hosts.items()
        if (own[node] if host.closed else host.free) >= host.slots
    }
    nodes = line_up(slots, request.whole_nodes or (), request.workers, request.nodes or len(slots))
    members = _ranked([node for node in nodes for _ in range(slots[node])], hosts)
    if len(members) < request.least:
        return None
    before, after = ({(one.node, one.rank) for one in some} for some in (kept, members))
    displaced: dict[str, list[int]] = {}
    for node, rank in sorted(before - after):
        displaced.setdefault(node, []).append(rank)
    joining, renumbered = [], []
    for one in members:
        if (one.node, one.rank) in before:
            continue
        if displaced.get(one.node):
            renumbered.append((one.rank, displaced[one.node].pop(0)))
        else:
            joining.append(one.rank)
    return Placement(members, joining=tuple(joining), renumbered=tuple(renumbered))


def _best_domain(
    request: Request, wish: Wish, free: FreeSlots, kept: Sequence[Member]
) -> tuple[FreeSlots, tuple[Member, ...]]:
    """Of those that hold it the one with most survivors, then most ranks, then most spares, then the fullest."""
    tier, hosts = wish.within, free.hosts
    survivors: dict[Domain, list[Member]] = {}
    for one in kept:
        survivors.setdefault(hosts[one.node].location.domain(tier), []).append(one)
    spares = Counter(one.domain(tier) for one in _located(request.prepared, hosts))
    domains = {domain: some.by_node for domain, some in free.by_domain(tier).items()}

    def worth(domain: Domain) -> tuple[bool, int, int, int, int]:
        own, some = survivors.get(domain, ()), FreeSlots(domains.get(domain, {}), hosts)
        size = len(own) + _room(wish, some, own)
        return (
            size >= request.least,
            len(own),
            min(size, request.workers),
            spares[domain],
            -some.whole.total,
        )

    if (best := max(sorted({*domains, *survivors}), key=worth, default=None)) is None:
        return free, ()
    slots, own = domains.get(best, {}), tuple(survivors.get(best, ()))
    named = hosts.keys() & {*slots, *request.prepared, *(one.node for one in own)}
    inside = {node: hosts[node] for node in named if hosts[node].location.domain(tier) == best}
    return FreeSlots(slots, inside), own


def _completed(
    kept: Sequence[Member],
    size: int,
    free: FreeSlots,
    *,
    prepared: Sequence[str],
    affinity: Affinity | None,
    wish: Wish | None,
    nodes: int | None,
    packed: bool,
) -> Placement:
    """``kept`` with newcomers in the ``free`` slots. The slots of ``kept`` count as free only in ``free.hosts``.

    For the other arguments see ``Request``.
    """
    hosts, own = free.hosts, Counter([one.node for one in kept])
    ranks, spares = _located((one.node for one in kept), hosts), _located(prepared, hosts)
    unit, free = (1, free) if kept or prepared else _in_units(wish, affinity, size, free)
    shares = shares_of(wish, size - len(kept), free, ranks, spares, unit)
    if kept:
        shares = [
            (Slots({node: hosts[node].free for node in some.by_node}), count)
            for some, count in shares
        ]
    if nodes is not None:
        least = math.ceil(nodes / max(1, len(shares)))
        beside = prepared if packed else None
        shares = [
            (_fewest_hosts(count, least, some.by_node, own, beside), count)
            for some, count in shares
        ]
    newcomers = [node for some, count in shares for node in _deal(count, some, own, prepared)]
    placement = _numbered(kept, newcomers, hosts, size)
    if prepared or affinity is None:
        return placement
    slots = {node: count for some, _ in shares for node, count in some.by_node.items()}
    return _grouped(placement, affinity, wish, slots, hosts)


def _in_units(
    wish: Wish | None, affinity: Affinity | None, size: int, free: FreeSlots
) -> tuple[int, FreeSlots]:
    """The largest groups of a mesh that can stay whole on nodes while a new job is spread, and the slots for them."""
    if wish and wish.spread and affinity and size == affinity.workers:
        for unit in (one for one in affinity.group_sizes if one <= wish.half):
            by_node = {node: count // unit * unit for node, count in free.whole.by_node.items()}
            whole = FreeSlots(by_node, free.hosts)
            if _room(replace(wish, half=wish.half // unit * unit), whole, ()) >= size:
                return unit, whole
    return 1, free


def resize(
    kept: Sequence[Member],
    size: int,
    hosts: Iterable[Host],
    prepared: Sequence[str] = (),
    affinity: Affinity | None = None,
    packed_on: int | None = None,
    wish: Wish | None = None,
) -> Placement:
    """Place ``size`` ranks: ``kept``, whose slots are not counted as free, plus newcomers.

    There must be enough slots. With ``packed_on`` it takes as few nodes as hold it, but so many at least.
    """
    own = Counter(one.node for one in kept)
    with_own = {host.node: replace(host, free=host.free + own[host.node]) for host in hosts}
    free = {
        node: max(0, one.free - own[node])
        for node, one in sorted(with_own.items())
        if not one.closed
    }
    return _completed(
        kept,
        size,
        FreeSlots(free, with_own),
        prepared=prepared,
        affinity=affinity,
        wish=wish,
        nodes=packed_on,
        packed=True,
    )


def place_spares(
    wanted: int,
    first_rank: int,
    hosts: Mapping[str, Host],
    wish: Wish | None = None,
    beside: Sequence[Location] = (),
) -> tuple[Member, ...]:
    """Up to ``wanted`` slots for spares, placed like further ranks ``beside`` the job's; their numbers follow those of the ranks."""
    barred = outside(wish, hosts.values(), beside)
    free = FreeSlots.on(host for host in hosts.values() if host.node not in barred)
    shares = shares_of(wish, min(wanted, free.whole.total), free, beside)
    counts = Counter(node for some, count in shares for node in _deal(count, some, {}, ()))
    spares: list[Member] = []
    for node, count in counts.items():
        for local_rank in range(count):
            rank = first_rank + len(spares)
            spares.append(Member(rank, local_rank, node, hosts[node].incarnation))
    return tuple(spares)


def place_gpu_spares(
    wanted: int,
    first_rank: int,
    hosts: Mapping[str, Host],
    need: GpuNeed | None,
    wish: Wish | None = None,
    beside: Sequence[Location] = (),
) -> tuple[tuple[Member, ...], tuple[str, ...]]:
    """Like ``place_spares``, and their GPUs if there is a ``need``."""
    if need is None:
        return place_spares(wanted, first_rank, hosts, wish, beside), ()
    offered = {name: host.with_gpus(need) for name, host in hosts.items()}
    spares = place_spares(wanted, first_rank, offered, wish, beside)
    return spares, gpus_for(spares, need, {name: host.gpus for name, host in hosts.items()}, {})


def without(
    hosts: Mapping[str, Host], members: Iterable[Member], gpus: Iterable[str] = ()
) -> dict[str, Host]:
    """The hosts with these members' slots subtracted, and their ``gpus``."""
    left, nodes = dict(hosts), [one.node for one in members]
    uuids: dict[str, list[str]] = {}
    for node, uuid in zip(nodes, gpus, strict=False):
        uuids.setdefault(node, []).extend([uuid] if uuid else [])
    for node, count in Counter(nodes).items():
        host = left[node]
        left[node] = replace(host, free=host.free - count)
    for node, some in uuids.items():
        if pool := left[node].gpus:
            left[node] = replace(left[node], gpus=pool.without(some))
    return left


def side_by_side(placement: Placement) -> Placement:
    """Renumber the ranks to be consecutive on each node, as scripts expect. Script ranks hold no
    state."""
    first: dict[str, int] = {}
    for member in placement.members:
        first.setdefault(member.node, member.rank)
    sorted_by_node = sorted(placement.members, key=lambda one: (first[one.node], one.rank))
    numbers = {member.rank: number for number, member in enumerate(sorted_by_node)}
    return replace(placement.numbered(numbers), renumbered=())


def describe(members: Sequence[Member]) -> str:
    """Workers per node, such as ``4 workers on a(2), b(2)``."""
    counts: dict[str, int] = {}
    for member in members:
        counts[member.node] = counts.get(member.node, 0) + 1
    where = ", ".join(f"{node}({count})" for node, count in counts.items())
    return f"{counted(len(members), 'worker')} on {where}"


def _grouped(
    placement: Placement,
    affinity: Affinity,
    wish: Wish | None,
    slots: Mapping[str, int],
    hosts: Mapping[str, Host],
) -> Placement:
    dealt = [one.node for one in placement.members]
    locations = _locations([*dealt, *slots], hosts)
    is_new, limits = len(placement.joining) == len(dealt), None
    if wish and wish.spread:
        domains = {node: one.domain(wish.spread) for node, one in locations.items()}
        counts, more = Counter(map(domains.__getitem__, dealt)), 0 if is_new else wish.half
        limits = Limits(domains, {one: max(counts[one], more) for one in domains.values()})
    nodes = grouped(affinity, dealt, set(placement.joining), slots, limits)
    nodes = in_order(nodes, locations) if is_new else nodes
    return replace(placement, members=_ranked(nodes, _with_gone(hosts, placement.members)))


def _with_gone(hosts: Mapping[str, Host], members: Iterable[Member]) -> Mapping[str, Host | Member]:
    """Ranks may stay on a node that gets no work. Then they tell its incarnation."""
    gone = {one.node: one for one in members if one.node not in hosts}
    return {**hosts, **gone} if gone else hosts


def _locations(nodes: Iterable[str], hosts: Mapping[str, Host]) -> dict[str, Location]:
    return {node: hosts[node].location if node in hosts else NOWHERE for node in nodes}


def _located(nodes: Iterable[str], hosts: Mapping[str, Host]) -> list[Location]:
    return [hosts[node].location for node in nodes if node in hosts]


def _kept(request: Request, usable: Mapping[str, Host]) -> tuple[Member, ...]:
    """The survivors that fit where they are, by former rank."""
    taken: dict[str, int] = {}
    kept = []
    for one in sorted(request.survivors, key=lambda one: (one.rank, one.node)):
        host = usable.get(one.node)
        if host is not None and taken.get(one.node, 0) < host.free:
            taken[one.node] = taken.get(one.node, 0) + 1
            kept.append(one)
    return tuple(kept[: request.workers])


def _room(wish: Wish | None, free: FreeSlots, kept: Sequence[Member]) -> int:
    """How many newcomers the ``free`` slots take."""
    if wish is None or not wish.capped:
        return free.whole.total
    domains = free.by_domain(wish.capped).values()
    slots = ((free.location_of(some), some.total) for some in domains)
    return room(wish, slots, _located((one.node for one in kept), free.hosts))


def _fewest_hosts(
    wanted: int,
    least: int,
    slots: Mapping[str, int],
    own: Mapping[str, int],
    packed_beside: Sequence[str] | None,
) -> Slots:
    """The fewest hosts (at least ``least``) that fit ``wanted`` newcomers: those with ranks first,
    then the emptiest.

    Args:
        packed_beside: for a job that is packed, the nodes of its spares. Then come the fullest that hold their part.
    """
    used = {*own, *(packed_beside or ())}
    chosen = [node for node in used if node in slots]
    wanted -= sum(max(0, slots[node] - own.get(node, 0)) for node in chosen)
    part = None if packed_beside is None else math.ceil(wanted / max(1, least - len(chosen)))
    for node in sorted(slots, key=lambda one: _by_room(one, slots[one], part)):
        if node not in used and slots[node] > 0 and (wanted > 0 or len(chosen) < least):
            chosen.append(node)
            wanted -= slots[node]
    return Slots({node: slots[node] for node in sorted(chosen)})


def _by_room(node: str, free: int, fit: int | None) -> tuple[bool, int, str]:
    """The fullest nodes that have ``fit`` free slots, then the emptiest."""
    fits = fit is not None and free >= fit
    return (not fits, free if fits else -free, node)


def _deal(
    wanted: int, some: Slots, own: Mapping[str, int], prepared: Sequence[str]
) -> Iterable[str]:
    """The node of each newcomer, in the order they were dealt to. ``some`` include the slots of the job's ``own`` ranks."""
    if not own and not prepared and wanted <= len(emptiest := some.emptiest()):
        return islice(emptiest, wanted)
    slots = some.by_node
    line = sorted(slots, key=slots.__getitem__, reverse=True)
    has = {node: own[node] for node in slots if node in own} if own else {}
    dealt: list[str] = []
    for node in prepared:
        if len(dealt) < wanted and has.get(node, 0) < slots.get(node, 0):
            has[node] = has.get(node, 0) + 1
            dealt.append(node)
    return dealt + in_rounds(wanted - len(dealt), line, slots, has)


def _ranked(nodes: Sequence[str], hosts: Mapping[str, Host | Member]) -> tuple[Member, ...]:
    """A member for each of ``nodes``, with the incarnation that it has in ``hosts``."""
    local: dict[str, int] = {}
    members = []
    for rank, node in enumerate(nodes):
        local[node] = local_rank = local.get(node, -1) + 1
        members.append(Member(rank, local_rank, node, hosts[node].incarnation))
    return tuple(members)


def _numbered(
    kept: Sequence[Member], dealt: Sequence[str], hosts: Mapping[str, Host], size: int
) -> Placement:
    """Ranks 0 to ``size`` - 1: survivors keep theirs if it is in range, the others fill the
    gaps."""
    counts = Counter(dealt)
    if not kept:
        nodes = in_order(counts, {node: hosts[node].location for node in counts})
        if len(nodes) < size:
            nodes = [node for node in nodes for _ in range(counts[node])]
        return Placement(_ranked(nodes, hosts), tuple(range(size)))
    locations = _locations([*{one.node for one in kept}, *counts], hosts)
    newcomers = list(counts.elements())
    placed: dict[int, str] = {}
    renumbered: list[Member] = []
    for one in kept:
        if one.rank < size and one.rank not in placed:
            placed[one.rank] = one.node
        else:
            renumbered.append(one)
    gaps = [rank for rank in range(size) if rank not in placed]
    placed |= zip(gaps, (one.node for one in renumbered), strict=False)
    if len(set(locations.values())) > 1:
        newcomers = into_gaps(placed, newcomers, locations)
    placed |= zip(gaps[len(renumbered) :], newcomers, strict=True)
    members = _ranked([placed[rank] for rank in range(size)], _with_gone(hosts, kept))
    former = tuple((rank, one.rank) for rank, one in zip(gaps, renumbered, strict=False))
    return Placement(members, joining=tuple(gaps[len(renumbered) :]), renumbered=former)
