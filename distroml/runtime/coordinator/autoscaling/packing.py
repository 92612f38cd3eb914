"""Simulated placement of waiting jobs, which adds hosts only where that lets a job start. Pure.

It is much coarser than the scheduler, and cheap enough for the whole queue. When it is too optimistic, existing hosts
stay and none are added, so an error never makes a pool oscillate.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from distroml.common.text.quantities import counted
from distroml.model.nodes.locations import Domain
from distroml.runtime.coordinator.autoscaling.supply import (
    Defective,
    Group,
    HostCapacity,
    Kind,
    Source,
    Supply,
    Tier,
)
from distroml.runtime.coordinator.scheduling.needs import Needs
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest

MAX_NAMED_POOLS: Final = 4


class Outlook(StrEnum):
    """Whether missing slots are expected to become available.

    coming: hosts are starting or will be requested. waiting: no pool can add enough now, so running jobs must end or hosts be replaced first.
    unservable: all nodes and pools together could never hold the job.
    """

    COMING = "coming"
    WAITING = "waiting"
    UNSERVABLE = "unservable"


class Gang(NamedTuple):
    """The placement requirements of a job's workers, which must all start together."""

    needs: Needs
    workers: int
    one_node: bool
    wish: TopologyRequest | None = None
    """The topology that the job requires, if any."""

    @property
    def is_confined(self) -> bool:
        """Whether the workers are constrained to one node or to a required topology."""
        return self.one_node or self.wish is not None

    @property
    def gpus(self) -> bool:
        return self.needs.gpus is not None


class Shortfall(NamedTuple):
    """A number of slots that running hosts cannot provide for a job, and their outlook."""

    outlook: Outlook
    slots: int


class _Gain(NamedTuple):
    """How many workers of a job a host holds before and after it is replaced."""

    host: Defective
    before: int
    after: int


class _Option(NamedTuple):
    """A candidate set of host groups and pools over which one job may be spread."""

    groups: list[Group]
    sources: list[Source]

    def most(self, gang: Gang) -> int:
        """Return how many of the gang's workers fit on empty hosts with all pools at their limits."""
        if capped := self.capped(gang):
            return sum(min(most, part.most(gang._replace(wish=None))) for part, most in capped)
        present = [
            (len(group.rooms), group.kind) for group in self.groups if group.tier is not Tier.NEW
        ]
        most = _held(gang, [*present, *((source.most, source.new.kind) for source in self.sources)])
        return _with_gains(gang, most, [gain for gain in self.gains(gang) if gain.host.group])

    def free_later(self, gang: Gang, *, replacing: bool) -> int:
        """Count the workers that fit beside the running jobs once the pools have added all hosts they can.

        With ``replacing``, idle defective hosts count as if they had been replaced.
        """
        if capped := self.capped(gang):
            loose = gang._replace(wish=None)
            return sum(
                min(most, part.free_later(loose, replacing=replacing)) for part, most in capped
            )
        free = _held(gang, [(source.pending, source.new.kind) for source in self.sources])
        free += 0 if gang.one_node else _free(self, gang.gpus)
        return _with_gains(gang, free, self.idle_gains(gang) if replacing else [])

    def gains(self, gang: Gang) -> list[_Gain]:
        """List the defective hosts that hold fewer of the gang's workers than replacements would."""
        gains, suitable = [], set(self.groups)
        for source in self.sources:
            after = source.new.kind.size(gpus=gang.gpus)
            for host in source.defective if after >= gang.workers or not gang.one_node else ():
                group = host.group
                before = group.kind.size(gpus=gang.gpus) if group and group in suitable else 0
                gains += [_Gain(host, before, after)] if before < after else []
        return gains

    def idle_gains(self, gang: Gang) -> list[_Gain]:
        """List the defective hosts whose replacement would help the gang and that no other job uses or needs."""
        return [
            gain for gain in self.gains(gang) if not (gain.host.is_busy or gain.host.room.needed)
        ]

    def size(self, gang: Gang) -> int:
        """Return how many of the gang's workers fit on the current hosts when they are empty."""
        if capped := self.capped(gang):
            return sum(min(most, part.size(gang._replace(wish=None))) for part, most in capped)
        return _held(gang, [(len(group.rooms), group.kind) for group in self.groups])

    def by_domain(self, tier: str) -> dict[Domain | None, _Option]:
        parts: defaultdict[Domain | None, _Option] = defaultdict(lambda: _Option([], []))
        for group in self.groups:
            parts[group.kind.domain(tier)].groups.append(group)
        for source in self.sources:
            parts[source.new.kind.domain(tier)].sources.append(source)
        return parts

    def capped(self, gang: Gang) -> list[tuple[_Option, int]]:
        """Split the option into (domain, worker limit) pairs; empty unless the gang must be spread."""
        if gang.wish is None or not gang.wish.capped:
            return []
        parts, half = self.by_domain(gang.wish.capped), gang.wish.half
        return [(part, half if domain else gang.workers) for domain, part in parts.items()]

    def without(self, closed: set[Group]) -> _Option:
        sources = [source for source in self.sources if source.new not in closed]
        return _Option([group for group in self.groups if group not in closed], sources)


def _held(gang: Gang, hosts: Sequence[tuple[int, Kind]]) -> int:
    sizes = [(count, kind.size(gpus=gang.gpus)) for count, kind in hosts if count]
    if gang.one_node:
        return max((size for _, size in sizes), default=0)
    return sum(count * size for count, size in sizes)


def _with_gains(gang: Gang, workers: int, gains: Sequence[_Gain]) -> int:
    if gang.one_node:
        return max([workers, *(gain.after for gain in gains)])
    return workers + sum(gain.after - gain.before for gain in gains)


class Packing:
    """The state of one simulated pass that places jobs on a ``Supply`` in queue order."""

    def __init__(self, supply: Supply) -> None:
        self._supply = supply
        self.awaited: set[Group] = set()
        """Host groups whose free slots the scheduler reserves for a job that is waiting for more."""
        self.kept: set[Group] = set()
        """Host groups reserved for a job whose remaining hosts a provider has yet to deliver."""
        self.in_the_way: dict[str, HostCapacity] = {}
        """Defective hosts of full pools, whose replacements would let a job start."""
        self._has_gpus = any(
            group.kind.inventory and group.kind.inventory.gpus for group in supply.groups
        )
        self._closed: defaultdict[str, set[Group]] = defaultdict(set)
        """The host groups where each project's jobs must queue behind a waiting job."""
        self._credited: set[Group] = set()
        self._options: dict[Gang, list[_Option]] = {}
        self._suitable: dict[Needs, _Option] = {}
        self._in_vain: dict[Gang, Shortfall] = {}
        """Gangs that did not fit. Free capacity only shrinks during a pass, so they are not retried."""

    def could_hold(self, gang: Gang) -> bool:
        """Return whether the gang would fit in an empty cluster with all pools at their limits."""
        return bool(self._options_of(gang))

    def start(self, gang: Gang) -> Shortfall:
        """Place all of a gang's workers or none, and return the slots that running hosts cannot provide.

        Hosts are added only if they are enough for the gang to start.
        """
        if gang in self._in_vain:
            return self._in_vain[gang]
        options = self._options_of(gang)
        usable = self._open_to(gang, options)
        # Prefer existing hosts of any GPU model to starting new ones.
        for may_add in (False, True):
            for option in usable:
                if (late := self._place(gang, option, may_add=may_add)) is not None:
                    if late and len(usable) > 1:
                        self._keep_earlier_attempts(gang, usable)
                    return Shortfall(Outlook.COMING, late)
        for option in usable:
            self._wait_for_hosts(gang, option)
        for option in options:
            if option.size(gang) >= gang.workers:
                self.awaited.update(option.groups)
                self._closed[gang.needs.project].update(option.groups)
        outlook = Outlook.WAITING if options else Outlook.UNSERVABLE
        self._in_vain[gang] = Shortfall(outlook, gang.workers)
        return Shortfall(outlook, gang.workers - self._credit(gang))

    def extend(self, gang: Gang, more: int) -> list[Shortfall]:
        """Place up to ``more`` additional workers; return the slots on hosts not yet running, and those unplaced."""
        late = 0
        for option in self._open_to(gang, self._options_of(gang._replace(workers=1)))[:1]:
            workers = min(more, _free(option, gang.gpus) + _addable(option, gang.gpus))
            late = _spread(option, workers, gang.gpus)
            more -= workers
        return [Shortfall(Outlook.COMING, late), Shortfall(Outlook.WAITING, more)]

    def could_return(self, gang: Gang, ranks: Mapping[str, int]) -> bool:
        """Return whether replacing these hosts is necessary and sufficient to fit a job's ranks again.

        ``ranks`` maps each host to the job's number of ranks on it.
        """
        for option in self._options_of(gang):
            sizes = {gain.host.room.name: gain.after for gain in option.gains(gang)}
            is_full = not any(source.pending > source.left for source in option.sources)
            if is_full and all(sizes.get(name, 0) >= count for name, count in ranks.items()):
                return True
        return False

    def why_unservable(self, gang: Gang) -> str:
        """Explain to the user why no combination of nodes and pools can hold the gang."""
        suitable, needs = self._suitable_for(gang.needs), self._strict(gang.needs)
        parts = []
        if most := max((part.most(gang) for part in _parts(gang, suitable)), default=0):
            where = " on one node" * gang.one_node + " in its topology" * bool(gang.wish)
            wanted = counted(gang.workers, "GPU" if gang.gpus else "slot")
            parts.append(f"it needs {wanted}{where}, and nodes and pools offer {most:,} at most")
        lacks = ((source.name, source.new.kind.lack(needs)) for source in self._supply.sources)
        parts += [why.replace("{}", f"pool {name}") for name, why in lacks if why][:MAX_NAMED_POOLS]
        return "; ".join(parts) or "no node suits it, and no pool may add one"

    def unsuited(self, needs: Needs) -> list[str]:
        """Return the names of the pools whose new hosts do not meet ``needs``."""
        return [
            source.name
            for source in self._supply.sources
            if source.new.kind.lack(self._strict(needs))
        ]

    def _wait_for_hosts(self, gang: Gang, option: _Option) -> None:
        """Reserve a gang's existing hosts if pools will deliver or replace all the rest that it needs."""
        if option.free_later(gang, replacing=True) < gang.workers:
            return
        if option.free_later(gang, replacing=False) < gang.workers:
            self.in_the_way |= {
                gain.host.room.name: gain.host.room for gain in option.idle_gains(gang)
            }
        if not gang.one_node:
            self.kept.update(option.groups)

    def _keep_earlier_attempts(self, gang: Gang, options: list[_Option]) -> None:
        """Reserve the hosts that failing pools in other zones or GPU models have already delivered.

        Otherwise, when all are short of capacity, they would take turns starting and releasing hosts.
        """
        for option in () if gang.one_node else options:
            if any(source.has_failed for source in option.sources):
                self.kept.update(option.groups)

    def _open_to(self, gang: Gang, options: list[_Option]) -> list[_Option]:
        closed = self._closed.get(gang.needs.project)
        return [option.without(closed) for option in options] if closed else options

    def _place(self, gang: Gang, option: _Option, *, may_add: bool) -> int | None:
        """Place a gang and return how many workers need hosts not yet running; None if it does not fit."""
        workers, gpus = gang.workers, gang.gpus
        if capped := option.capped(gang):
            return _spread_capped(capped, workers, gpus, may_add=may_add)
        if not gang.one_node:
            room = _free(option, gpus) + (_addable(option, gpus) if may_add else 0)
            return _spread(option, workers, gpus) if room >= workers else None
        for group in option.groups:
            if host := group.first_with(workers, gpus=gpus):
                group.take(host, workers, gpus=gpus)
                return workers if group.tier >= Tier.COMING else 0
        large = [source for source in option.sources if source.new.kind.size(gpus=gpus) >= workers]
        if source := may_add and _best(large, workers, gpus):
            return source.new.take(source.add(), workers, gpus=gpus)
        return None

    def _credit(self, gang: Gang) -> int:
        """Return the free slots to subtract from a waiting gang's demand, counting each only once."""
        if gang.one_node:
            return 0
        groups = set(self._suitable_for(gang.needs).groups) - self._credited
        self._credited |= groups
        return min(gang.workers - 1, sum(group.free(gpus=gang.gpus) for group in groups))

    def _strict(self, needs: Needs) -> Needs:
        return needs._replace(gpu=True) if needs.gpu_if_any and self._has_gpus else needs

    def _suitable_for(self, needs: Needs) -> _Option:
        if needs not in self._suitable:
            strict = self._strict(needs)
            groups = [group for group in self._supply.groups if not group.kind.lack(strict)]
            sources = [source for source in self._supply.sources if source.new in groups]
            self._suitable[needs] = _Option(groups, sources)
        return self._suitable[needs]

    def _options_of(self, gang: Gang) -> list[_Option]:
        """Return the options that could hold the gang, mixing GPU models only if no single one suffices."""
        if gang not in self._options:
            whole = self._suitable_for(gang.needs)
            if gang.gpus:
                models = sorted({group.kind.gpu_model for group in whole.groups} - {""})
                narrow = [_of_model(whole, model) for model in models]
                narrow.sort(
                    key=lambda option: -max((s.priority for s in option.sources), default=0)
                )
            else:
                # GPU hosts are too expensive to start for a CPU job, unless no others will do.
                plain = [source for source in whole.sources if not source.new.kind.gpus]
                narrow = [whole._replace(sources=plain)] if plain else []
            self._options[gang] = _holding(gang, narrow) or _holding(gang, [whole])
        return self._options[gang]


def _holding(gang: Gang, options: list[_Option]) -> list[_Option]:
    return [
        part
        for option in options
        for part in _parts(gang, option)
        if part.most(gang) >= gang.workers
    ]


def _parts(gang: Gang, option: _Option) -> list[_Option]:
    """Split an option by domain if the gang must stay within a single zone, rack or switch."""
    if gang.wish is None or not gang.wish.within:
        return [option]
    return list(option.by_domain(gang.wish.within).values())


def _of_model(option: _Option, model: str) -> _Option:
    return option.without(
        {group for group in option.groups if group.kind.gpu_model not in ("", model)}
    )


def _free(option: _Option, gpus: bool) -> int:
    return sum(group.free(gpus=gpus) for group in option.groups)


def _addable(option: _Option, gpus: bool) -> int:
    return sum(source.left * source.new.kind.size(gpus=gpus) for source in option.sources)


def _spread(option: _Option, workers: int, gpus: bool) -> int:
    """Place workers for which there is room, and return how many are on hosts that do not run yet."""
    late = 0
    for group in option.groups:
        while workers and (host := group.first_with(1, gpus=gpus)):
            taken = group.take(host, workers, gpus=gpus)
            workers -= taken
            late += taken if group.tier >= Tier.COMING else 0
    late += workers
    while workers and (source := _best(option.sources, workers, gpus)):
        while workers and source.left:
            workers -= source.new.take(source.add(), workers, gpus=gpus)
    return late


def _spread_capped(
    parts: list[tuple[_Option, int]], workers: int, gpus: bool, *, may_add: bool
) -> int | None:
    """Place workers within each part's limit, using free slots before new hosts.

    Return the number placed on hosts that are not running yet, or None if the workers do not fit.
    """
    free = [min(most, _free(part, gpus)) for part, most in parts]
    room = [min(most, _free(part, gpus) + may_add * _addable(part, gpus)) for part, most in parts]
    if sum(room) < workers:
        return None
    shares = [0] * len(parts)
    for limits in (free, room):
        for index, limit in enumerate(limits):
            more = min(workers, limit - shares[index])
            shares[index] += more
            workers -= more
    return sum(_spread(part, share, gpus) for (part, _), share in zip(parts, shares, strict=True))


def _best(sources: Sequence[Source], workers: int, gpus: bool) -> Source | None:
    """Choose the pool to grow: by highest priority, then fewest wasted slots, then fewest hosts."""

    def order(source: Source) -> tuple[int, int, int, str]:
        size = source.new.kind.size(gpus=gpus)
        hosts = math.ceil(workers / size)
        return -source.priority, hosts * size - workers, hosts, source.name

    able = (source for source in sources if source.left and source.new.kind.size(gpus=gpus))
    return min(able, key=order, default=None)
