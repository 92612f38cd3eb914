"""Placement of one job's ranks on nodes.

Pure; ``scheduler`` decides whose turn it is. A gang's nodes must all reach each other and, during an upgrade,
have the same worker version. A job with ``one_node`` gets the best single node, or none.

An elastic job (``fewest`` below ``workers``) fits as soon as its fewest ranks do, and takes what is
free. Survivors of a failed generation keep their nodes, and their ranks if these still exist: they
have the state. Their slots, like those of spares, count as free: the order of the queue protects
them, and agents evict them if the slot goes to another job.

A job with GPUs sees only the slots that come with a GPU (``with_gpus``), and is packed instead of spread.

Where nodes have zones, racks or switches, ranks are numbered along them, and a job's ``TopologyRequest`` chooses among them first.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.text.quantities import first_of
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
from distroml.runtime.coordinator.scheduling.topology.whole_nodes import line_up, one_per_node_rank
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest, outside, room
from distroml.spec.names import DEFAULT_PROJECT

MAX_NAMED_NODES = 8
"""The most nodes that a reason names."""


class Request(Struct, frozen=True, kw_only=True):
    """A waiting job's request for between ``fewest`` and ``workers`` slots, with its constraints."""

    job_id: str
    workers: int
    priority: int
    submit_index: int
    fewest: int = 0
    """The minimum number of ranks; 0 means ``workers``."""
    spares: int = 0
    nodes: int | None = None
    """The number of nodes to use, or more if those have too few slots; None to spread over all nodes.

    This matters to scripts that were written for one host and expect a single disk.
    """
    one_node: bool = False
    whole_nodes: tuple[str, ...] | None = None
    """The job's previous nodes in rank order, if it takes whole nodes (at most ``nodes``); else None."""
    affinity: Affinity | None = None
    recovering: bool = False
    survivors: tuple[Member, ...] = ()
    """The job's surviving processes, with their former ranks."""
    prepared: tuple[str, ...] = ()
    """The node of each of the job's spares, the best prepared first."""
    held: str = ""
    """Why the job may not start yet, such as a backoff. Its slots are reserved meanwhile."""
    held_if_short: str = ""
    """A reason to wait that applies only if the job would start below full size or lose its survivors."""
    project: str = DEFAULT_PROJECT
    gpus: bool = False
    """Whether each of its workers counts as a GPU."""
    admitted: int = 0
    """The ranks of a recovering job that already count against the quota."""
    nominated: bool = False
    """Whether other jobs were preempted for this one."""
    barred: frozenset[str] = frozenset()
    """The nodes that the job may not use (``eligibility``)."""
    barred_why: str = ""
    avoided: tuple[str, ...] = ()
    """Nodes to do without if possible, such as those where the job failed; the worst come first."""
    leaves: bool = False
    """Whether the job may abandon its survivors on the first avoided node."""
    need: GpuNeed | None = None
    """The constraints on GPUs, if each worker must be assigned one."""
    survivor_gpus: tuple[str, ...] = ()
    """The GPU of each survivor, if ``need`` is set."""
    prepared_gpus: tuple[str, ...] = ()
    named_gpus: tuple[str, ...] = ()
    """The GPUs that the job selects by itself on each of its nodes."""
    copies: int = 1
    """The number of nodes that should hold each shard of the job's state."""
    packed: bool = False
    """Whether to use the fullest nodes that fit, leaving whole nodes for large jobs."""
    wish: TopologyRequest | None = None
    left_s: float = math.inf
    """The seconds left until the job's time limit."""
    backfill_s: float = math.inf
    """The longest that the job could hold its slots; infinite if it may not be backfilled."""

    @property
    def requirement(self) -> TopologyRequest | None:
        """The topology constraint if it is mandatory; None for a single-node job, which always meets it."""
        return self.wish if self.wish and self.wish.required and not self.one_node else None

    @property
    def moves_as_a_whole(self) -> bool:
        """Whether the job must abandon all its survivors if their node or domain has too few slots."""
        return self.one_node or bool(self.wish and self.wish.within)

    @property
    def least(self) -> int:
        return self.fewest or self.workers

    def usage(self, ranks: int) -> Usage:
        """Return the project's additional usage if the job starts with ``ranks`` ranks."""
        return of_workers(
            max(0, ranks - self.admitted), gpus=self.gpus, jobs=int(not self.recovering)
        )


class Placement(Struct, frozen=True):
    """The nodes and GPUs of a generation's ranks and spares."""

    members: tuple[Member, ...]
    joining: tuple[int, ...] = ()
    """The ranks that are not filled by survivors."""
    spares: tuple[Member, ...] = ()
    renumbered: tuple[tuple[int, int], ...] = ()
    """The (new rank, former rank) of each survivor whose rank changed."""
    gpus: tuple[str, ...] = ()
    """The GPUs of the members followed by those of the spares, as in ``Generation``."""
    out_of_turn: bool = False

    def keeps_ranks_of(self, generation: Generation) -> bool:
        """Return whether the placement differs from ``generation`` in its spares at most.

        A rank that moves to another GPU on its node is an equal member, but is listed in ``joining``.
        """
        return self.members == generation.members and not self.joining

    def with_spares(self, spares: tuple[Member, ...], gpus: Sequence[str]) -> Placement:
        """Return a copy with these spares; ``gpus`` has one entry per spare, or none without GPUs."""
        return replace(self, spares=spares, gpus=(*self.gpus[: len(self.members)], *gpus))

    def numbered(self, numbers: Mapping[int, int]) -> Placement:
        """Return a copy with the ranks permuted by ``numbers``, which maps old ranks to new ones."""
        ranks = [numbers.get(member.rank, member.rank) for member in self.members]
        nodes = [
            node
            for _, node in sorted(zip(ranks, (member.node for member in self.members), strict=True))
        ]
        gpus = [uuid for _, uuid in sorted(zip(ranks, self.gpus, strict=False))]
        return replace(
            self,
            members=_ranked(nodes, {member.node: member for member in self.members}),
            joining=tuple(sorted(numbers.get(rank, rank) for rank in self.joining)),
            gpus=(*gpus, *self.gpus[len(ranks) :]),
        )


def place_with_gpus(
    request: Request, hosts: Sequence[Host], groups: Sequence[Set[str]], needs: Iterable[GpuNeed]
) -> Placement | None:
    """Place a GPU job under each alternative in ``needs``, and return the best placement, if any.

    The best one retains the most survivors, then has the most ranks. ``groups`` are the sets of mutually reachable
    nodes.
    """
    placements = (_with_gpus(replace(request, need=need), hosts, groups) for need in needs)
    return max(filter(None, placements), key=_worth, default=None)


def _with_gpus(
    request: Request, hosts: Sequence[Host], groups: Sequence[Set[str]]
) -> Placement | None:
    need, pools = request.need, {host.node: host.gpus for host in hosts}
    assert need is not None
    free = {
        (node, device.uuid) for node, pool in pools.items() if pool for device in pool.free(need)
    }
    own = [
        (member, uuid)
        for member, uuid in zip(request.survivors, request.survivor_gpus, strict=True)
        if pools.get(member.node) is None or (member.node, uuid) in free
    ]
    request = replace(request, survivors=tuple(member for member, _ in own))
    if are_gpus_known(hosts):
        request = replace(request, packed=True, nodes=request.nodes or request.copies)
    placed = place_in_one_pool(request, pools_of([host.with_gpus(need) for host in hosts], groups))
    if placed is None:
        return None
    former, kept = dict(placed.renumbered), {}
    for member in sorted(placed.members, key=lambda member: member.rank in former):
        if member.rank not in placed.joining:
            was = (member.node, former.get(member.rank, member.rank))
            survivor = next(pair for pair in own if (pair[0].node, pair[0].rank) == was)
            own.remove(survivor)
            kept[member.rank] = survivor[1]
    usable = replace(need, kept=frozenset())
    gpus = gpus_for(placed.members, usable, pools, kept, request.prepared_gpus)
    return replace(placed, gpus=gpus)


def are_gpus_known(hosts: Iterable[Host]) -> bool:
    """Return whether every open host's GPUs are known.

    Packing requires this, since a node with unknown GPUs may have fewer GPUs than slots.
    """
    return all(host.gpus is not None for host in hosts if host.slots and not host.closed)


def place_in_one_pool(request: Request, pools: Sequence[FreeSlots]) -> Placement | None:
    """Place a job entirely within one of the ``pools``, or return None if it does not fit.

    As many avoided nodes are left out as is possible without a worse placement.
    """
    baseline = _best(request, pools)
    for count in range(len(request.avoided) if baseline else 0, 0, -1):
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
        if baseline and placed and _is_as_good(request, placed, baseline):
            return placed
    return baseline


def _is_as_good(request: Request, placed: Placement, baseline: Placement) -> bool:
    """Return whether ``placed`` is no worse than ``baseline`` in size, survivors and node count."""
    if len(placed.members) < len(baseline.members):
        return False
    if len(placed.joining) > len(baseline.joining) and not request.leaves:
        return False
    now, before = (
        {member.node for member in placement.members} for placement in (placed, baseline)
    )
    return request.nodes is None or len(now) <= max(len(before), request.nodes)


def _best(request: Request, pools: Sequence[FreeSlots]) -> Placement | None:
    """Return the placement with the most survivors, then the most ranks, then the newest version."""
    ideal, best = (min(len(request.survivors), request.workers), request.workers), None
    for pool in _single_nodes(request, pools) if request.one_node else pools:
        placement = _place(request, pool)
        if placement and (best is None or _worth(placement) > _worth(best)):
            best = placement
            if _worth(best) >= ideal:
                break  # for a job on one node, each node is a pool
    return best


def _worth(placement: Placement) -> tuple[int, int]:
    return len(placement.members) - len(placement.joining), len(placement.members)


def _single_nodes(request: Request, pools: Iterable[FreeSlots]) -> Iterable[FreeSlots]:
    """Return a single-node pool for each host that fits the job, in order of preference."""
    roomy = [host for pool in pools for host in pool.hosts.values() if host.free >= request.least]
    fit = request.workers if request.packed else None
    roomy.sort(
        key=lambda host: (
            -host.worker_protocol,
            not host.ready,
            *_by_room(host.node, host.free, fit),
        )
    )
    return (FreeSlots.on([host]) for host in roomy)


def place(request: Request, hosts: Iterable[Host]) -> Placement | None:
    """Place one job's ranks on ``hosts``, or return None if they do not fit.

    Survivors stay. Newcomers go where the job has spares, then to the node with fewest of its ranks, then to the
    one with most free slots (then by name), so that counts differ by at most one unless a node is full.
    Newcomers' ranks on a node are adjacent. Without spares, a mesh's groups come before even counts.
    """
    return _place(request, FreeSlots.on(hosts))


def _place(request: Request, pool: FreeSlots) -> Placement | None:
    survivors, wish = _kept(request, pool.hosts), request.wish
    if request.whole_nodes is not None:
        return _on_whole_nodes(request, survivors, pool.hosts)
    free = pool.beside(member.node for member in survivors)
    if wish and wish.within:
        free, survivors = _best_domain(request, wish, free, survivors)
    if request.recovering:
        # Training stands still meanwhile: do not wait for a cold node if the warm ones suffice.
        warm = free.where(lambda host: host.ready)
        free = warm if _room(wish, warm, survivors) >= request.workers - len(survivors) else free
    size = min(request.workers, len(survivors) + _room(wish, free, survivors))
    if size < request.least:
        return None
    return _completed(
        survivors[:size],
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
    """Place a job on whole nodes, filling each with consecutive ranks; return None if it does not fit.

    The survivors in ``kept`` retain their ranks unless their node's range of ranks has changed.
    """
    own = Counter(member.node for member in kept)
    former = request.whole_nodes or ()
    free = (h for h in hosts.values() if (own[h.node] if h.closed else h.free) >= h.slots)
    slots = {host.node: host.slots for host in one_per_node_rank(free, former)}
    nodes = line_up(slots, former, request.workers, request.nodes or len(slots), request.prepared)
    members = _ranked([node for node in nodes for _ in range(slots[node])], hosts)
    if len(members) < request.least:
        return None
    before, after = ({(member.node, member.rank) for member in some} for some in (kept, members))
    displaced: dict[str, list[int]] = {}
    for node, rank in sorted(before - after):
        displaced.setdefault(node, []).append(rank)
    joining, renumbered = [], []
    for member in members:
        if (member.node, member.rank) in before:
            continue
        if displaced.get(member.node):
            renumbered.append((member.rank, displaced[member.node].pop(0)))
        else:
            joining.append(member.rank)
    return Placement(members, joining=tuple(joining), renumbered=tuple(renumbered))


def _best_domain(
    request: Request, wish: TopologyRequest, free: FreeSlots, kept: Sequence[Member]
) -> tuple[FreeSlots, tuple[Member, ...]]:
    """Choose the domain for a job that must stay within one, and return its slots and survivors.

    Among the domains that fit, prefer the most survivors, then ranks, then spares, then the fullest.
    """
    tier, hosts = wish.within, free.hosts
    survivors: dict[Domain, list[Member]] = {}
    for member in kept:
        survivors.setdefault(hosts[member.node].location.domain(tier), []).append(member)
    spares = Counter(location.domain(tier) for location in _located(request.prepared, hosts))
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
    named = hosts.keys() & {*slots, *request.prepared, *(member.node for member in own)}
    inside = {node: hosts[node] for node in named if hosts[node].location.domain(tier) == best}
    return FreeSlots(slots, inside), own


def _completed(
    kept: Sequence[Member],
    size: int,
    free: FreeSlots,
    *,
    prepared: Sequence[str],
    affinity: Affinity | None,
    wish: TopologyRequest | None,
    nodes: int | None,
    packed: bool,
) -> Placement:
    """Fill a placement up to ``size`` ranks by adding new ranks in the ``free`` slots to ``kept``.

    The slots of ``kept`` count as free only in ``free.hosts``. See ``Request`` for the other arguments.
    """
    hosts, own = free.hosts, Counter([member.node for member in kept])
    ranks, spares = _located((member.node for member in kept), hosts), _located(prepared, hosts)
    unit, free = (1, free) if kept or prepared else _in_units(wish, affinity, size, free)
    shares = shares_of(wish, size - len(kept), free, ranks, spares, unit)
    if kept:
        shares = [
            (Slots({node: hosts[node].free for node in share.by_node}), count)
            for share, count in shares
        ]
    if nodes is not None:
        least = math.ceil(nodes / max(1, len(shares)))
        shares = [
            (_fewest_hosts(count, least, share.by_node, own, prepared, packed=packed), count)
            for share, count in shares
        ]
    newcomers = [node for share, count in shares for node in _deal(count, share, own, prepared)]
    placement = _numbered(kept, newcomers, hosts, size)
    if prepared or affinity is None:
        return placement
    slots = {node: count for share, _ in shares for node, count in share.by_node.items()}
    return _grouped(placement, affinity, wish, slots, hosts)


def _in_units(
    wish: TopologyRequest | None, affinity: Affinity | None, size: int, free: FreeSlots
) -> tuple[int, FreeSlots]:
    """Return the largest mesh group size that stays whole on nodes when spread, and slots rounded to it."""
    if wish and wish.spread and affinity and size == affinity.workers:
        for unit in (group_size for group_size in affinity.group_sizes if group_size <= wish.half):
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
    wish: TopologyRequest | None = None,
) -> Placement:
    """Place ``size`` ranks: those in ``kept``, whose slots are not counted as free, plus new ones.

    There must be enough slots. With ``packed_on``, use as few nodes as possible but at least that many.
    """
    own = Counter(member.node for member in kept)
    with_own = {host.node: replace(host, free=host.free + own[host.node]) for host in hosts}
    free = {
        node: max(0, host.free - own[node])
        for node, host in sorted(with_own.items())
        if not host.closed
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
    wish: TopologyRequest | None = None,
    beside: Sequence[Location] = (),
) -> tuple[Member, ...]:
    """Place up to ``wanted`` spares like additional ranks, numbered from ``first_rank``.

    ``beside`` has the locations of the job's ranks.
    """
    barred = outside(wish, hosts.values(), beside)
    free = FreeSlots.on(host for host in hosts.values() if host.node not in barred)
    shares = shares_of(wish, min(wanted, free.whole.total), free, beside)
    counts = Counter(node for share, count in shares for node in _deal(count, share, {}, ()))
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
    wish: TopologyRequest | None = None,
    beside: Sequence[Location] = (),
) -> tuple[tuple[Member, ...], tuple[str, ...]]:
    """Place up to ``wanted`` spares, and return them with their GPUs if ``need`` is set."""
    if need is None:
        return place_spares(wanted, first_rank, hosts, wish, beside), ()
    offered = {name: host.with_gpus(need) for name, host in hosts.items()}
    spares = place_spares(wanted, first_rank, offered, wish, beside)
    return spares, gpus_for(spares, need, {name: host.gpus for name, host in hosts.items()}, {})


def without(
    hosts: Mapping[str, Host], members: Iterable[Member], gpus: Iterable[str] = ()
) -> dict[str, Host]:
    """Return the hosts with these members' slots and ``gpus`` marked as taken."""
    left, nodes = dict(hosts), [member.node for member in members]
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


def renumber_by_node(placement: Placement) -> Placement:
    """Renumber the ranks to be consecutive on each node, as scripts expect. Script ranks hold no
    state."""
    first: dict[str, int] = {}
    for member in placement.members:
        first.setdefault(member.node, member.rank)
    sorted_by_node = sorted(placement.members, key=lambda member: (first[member.node], member.rank))
    numbers = {member.rank: number for number, member in enumerate(sorted_by_node)}
    return replace(placement.numbered(numbers), renumbered=())


def describe(members: Sequence[Member]) -> str:
    """Summarize workers per node, for example as ``4 workers on a(2), b(2)``."""
    counts: dict[str, int] = {}
    for member in members:
        counts[member.node] = counts.get(member.node, 0) + 1
    where = first_of([f"{node}({count})" for node, count in counts.items()], MAX_NAMED_NODES)
    return f"{counted(len(members), 'worker')} on {where}"


def _grouped(
    placement: Placement,
    affinity: Affinity,
    wish: TopologyRequest | None,
    slots: Mapping[str, int],
    hosts: Mapping[str, Host],
) -> Placement:
    dealt = [member.node for member in placement.members]
    locations = _locations([*dealt, *slots], hosts)
    is_new, limits = len(placement.joining) == len(dealt), None
    if wish and wish.spread:
        domains = {node: location.domain(wish.spread) for node, location in locations.items()}
        counts, more = Counter(map(domains.__getitem__, dealt)), 0 if is_new else wish.half
        limits = Limits(domains, {domain: max(counts[domain], more) for domain in domains.values()})
    nodes = grouped(affinity, dealt, set(placement.joining), slots, limits)
    nodes = in_order(nodes, locations) if is_new else nodes
    return replace(placement, members=_ranked(nodes, _with_gone(hosts, placement.members)))


def _with_gone(hosts: Mapping[str, Host], members: Iterable[Member]) -> Mapping[str, Host | Member]:
    """Add members as stand-ins for nodes that are not in ``hosts``, to supply their incarnations."""
    gone = {member.node: member for member in members if member.node not in hosts}
    return {**hosts, **gone} if gone else hosts


def _locations(nodes: Iterable[str], hosts: Mapping[str, Host]) -> dict[str, Location]:
    return {node: hosts[node].location if node in hosts else NOWHERE for node in nodes}


def _located(nodes: Iterable[str], hosts: Mapping[str, Host]) -> list[Location]:
    return [hosts[node].location for node in nodes if node in hosts]


def _kept(request: Request, usable: Mapping[str, Host]) -> tuple[Member, ...]:
    """Return the survivors that still fit on their nodes, sorted by former rank."""
    taken: dict[str, int] = {}
    survivors = []
    for survivor in sorted(request.survivors, key=lambda survivor: (survivor.rank, survivor.node)):
        host = usable.get(survivor.node)
        if host is not None and taken.get(survivor.node, 0) < host.free:
            taken[survivor.node] = taken.get(survivor.node, 0) + 1
            survivors.append(survivor)
    return tuple(survivors[: request.workers])


def _room(wish: TopologyRequest | None, free: FreeSlots, kept: Sequence[Member]) -> int:
    """Return how many new ranks fit in the ``free`` slots, within any per-domain limit."""
    if wish is None or not wish.capped:
        return free.whole.total
    domains = free.by_domain(wish.capped).values()
    slots = ((free.location_of(some), some.total) for some in domains)
    return room(wish, slots, _located((member.node for member in kept), free.hosts))


def _fewest_hosts(
    wanted: int,
    least: int,
    slots: Mapping[str, int],
    own: Mapping[str, int],
    prepared: Sequence[str],
    *,
    packed: bool,
) -> Slots:
    """Choose the fewest hosts, but at least ``least``, that fit ``wanted`` new ranks.

    Hosts that already have ranks or ``prepared`` spares of the job come first. The emptiest follow, or for a ``packed``
    job the fullest that fit their share.
    """
    used = {*own, *prepared}
    chosen = [node for node in used if node in slots]
    wanted -= sum(max(0, slots[node] - own.get(node, 0)) for node in chosen)
    part = math.ceil(wanted / max(1, least - len(chosen))) if packed else None
    for node in sorted(slots, key=lambda node: _by_room(node, slots[node], part)):
        if node not in used and slots[node] > 0 and (wanted > 0 or len(chosen) < least):
            chosen.append(node)
            wanted -= slots[node]
    return Slots({node: slots[node] for node in sorted(chosen)})


def _by_room(node: str, free: int, fit: int | None) -> tuple[bool, int, str]:
    """Return a sort key that puts the fullest nodes with ``fit`` free slots first, then the emptiest."""
    fits = fit is not None and free >= fit
    return (not fits, free if fits else -free, node)


def _deal(
    wanted: int, some: Slots, own: Mapping[str, int], prepared: Sequence[str]
) -> Iterable[str]:
    """Return a node for each of ``wanted`` new ranks: the nodes of spares first, then round-robin.

    Args:
        some: the usable slots, including those of the job's existing ranks.
        own: the number of existing ranks on each node.
        prepared: the node of each spare.
    """
    if not own and not prepared and wanted <= len(emptiest := some.emptiest()):
        return islice(emptiest, wanted)
    slots = some.by_node
    emptiest_first = sorted(slots, key=slots.__getitem__, reverse=True)
    rank_counts = {node: own[node] for node in slots if node in own} if own else {}
    dealt: list[str] = []
    for node in prepared:
        if len(dealt) < wanted and rank_counts.get(node, 0) < slots.get(node, 0):
            rank_counts[node] = rank_counts.get(node, 0) + 1
            dealt.append(node)
    return dealt + in_rounds(wanted - len(dealt), emptiest_first, slots, rank_counts)


def _ranked(nodes: Sequence[str], hosts: Mapping[str, Host | Member]) -> tuple[Member, ...]:
    """Create one member per entry of ``nodes``, numbering ranks and local ranks in order."""
    local: dict[str, int] = {}
    members = []
    for rank, node in enumerate(nodes):
        local[node] = local_rank = local.get(node, -1) + 1
        members.append(Member(rank, local_rank, node, hosts[node].incarnation))
    return tuple(members)


def _numbered(
    kept: Sequence[Member], dealt: Sequence[str], hosts: Mapping[str, Host], size: int
) -> Placement:
    """Number the survivors in ``kept`` and the new ranks, whose nodes are in ``dealt``.

    A survivor retains its rank if that is below ``size``, and the rest fill the gaps.
    """
    counts = Counter(dealt)
    if not kept:
        nodes = in_order(counts, {node: hosts[node].location for node in counts})
        if len(nodes) < size:
            nodes = [node for node in nodes for _ in range(counts[node])]
        return Placement(_ranked(nodes, hosts), tuple(range(size)))
    locations = _locations([*{member.node for member in kept}, *counts], hosts)
    newcomers = list(counts.elements())
    placed: dict[int, str] = {}
    renumbered: list[Member] = []
    for member in kept:
        if member.rank < size and member.rank not in placed:
            placed[member.rank] = member.node
        else:
            renumbered.append(member)
    gaps = [rank for rank in range(size) if rank not in placed]
    placed |= zip(gaps, (member.node for member in renumbered), strict=False)
    if len(set(locations.values())) > 1:
        newcomers = into_gaps(placed, newcomers, locations)
    placed |= zip(gaps[len(renumbered) :], newcomers, strict=True)
    members = _ranked([placed[rank] for rank in range(size)], _with_gone(hosts, kept))
    former = tuple((rank, member.rank) for rank, member in zip(gaps, renumbered, strict=False))
    return Placement(members, joining=tuple(gaps[len(renumbered) :]), renumbered=former)
