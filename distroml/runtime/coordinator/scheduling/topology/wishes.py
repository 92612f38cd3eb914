"""What a job asks of the topology, and how many ranks some nodes can take for it. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct

from distroml.model.nodes.locations import Domain, Location
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import JobSpec


class Wish(Struct, frozen=True, kw_only=True):
    """As ``topology`` in a specification."""

    pack: str = ""
    spread: str = ""
    required: bool = False
    half: int
    """Of its workers, rounded up. It does not shrink with the job, which so continues when one of two domains is lost."""

    @property
    def within(self) -> str:
        """The tier of which one domain must have all ranks and spares; empty if there is none."""
        return self.pack if self.required else ""

    @property
    def capped(self) -> str:
        """The tier of which no domain may have more than ``half``."""
        return self.spread if self.required else ""


def wish_of(spec: JobSpec) -> Wish | None:
    asked = spec.topology
    if asked.pack is None and asked.spread is None:
        return None
    return Wish(
        pack=asked.pack or "",
        spread=asked.spread or "",
        required=asked.required,
        half=(spec.resources.workers + 1) // 2,
    )


def by_domain(hosts: Iterable[Host], tier: str) -> dict[Domain, list[Host]]:
    # By location first: that is one look-up for each of a thousand hosts, and no call.
    alike: defaultdict[Location, list[Host]] = defaultdict(list)
    for host in hosts:
        alike[host.location].append(host)
    found: dict[Domain, list[Host]] = {}
    for location, some in alike.items():
        found.setdefault(location.domain(tier), []).extend(some)
    return found


def parts(wish: Wish | None, hosts: Iterable[Host]) -> list[list[Host]]:
    """The sets of nodes of which one must hold the whole job."""
    return list(by_domain(hosts, wish.within).values()) if wish and wish.within else [list(hosts)]


def room(
    wish: Wish | None, slots: Iterable[tuple[Location, int]], ranks: Iterable[Location] = ()
) -> int:
    """How many of these ``slots``, which are in one of the ``parts``, a job can take beside its ``ranks``."""
    if wish is None or not wish.capped:
        return sum(max(0, count) for _, count in slots)
    free: Counter[Domain] = Counter()
    for location, count in slots:
        free[location.domain(wish.capped)] += max(0, count)
    has = Counter(one.domain(wish.capped) for one in ranks)
    return sum(max(0, min(count, wish.half - has[domain])) for domain, count in free.items())


def free_room(wish: Wish | None, hosts: Iterable[Host], ranks: Iterable[Location] = ()) -> int:
    """``room`` in the free slots of those ``hosts`` that take newcomers."""
    return room(wish, ((one.location, one.free) for one in hosts if not one.closed), ranks)


def most_ranks(wish: Wish | None, hosts: Iterable[Host]) -> int:
    """The largest gang that the free slots hold."""
    return max((free_room(wish, part) for part in parts(wish, hosts)), default=0)


def outside(wish: Wish | None, hosts: Iterable[Host], ranks: Sequence[Location]) -> set[str]:
    """The nodes that may get no newcomer or spare beside these ranks. If labels have changed, most ranks decide."""
    if wish is None or not wish.within or not ranks:
        return set()
    ((own, _),) = Counter(one.domain(wish.within) for one in ranks).most_common(1)
    return {host.node for host in hosts if host.location.domain(wish.within) != own}
