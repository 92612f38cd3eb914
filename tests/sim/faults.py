"""The schedule of faults of one run: plain data drawn from the seed, so that it can be printed and shrunk.

`plan` draws it, `Nemesis` carries it out. Random numbers that a fault needs later (how much of an unsynced write
survives) come from a stream of its own number, so removing one fault leaves the others as they were.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from typing import ClassVar

import msgspec

from tests.sim.cluster import CHANGE_TIMEOUT_S, Cluster, Config, Copy
from tests.sim.disk import Failpoint
from tests.sim.world import START_S

_OF_TWO = ("partition", "link", "isolate", "reset", "slow_link")
LEADER = "leader"
"""A placeholder for the name of the node that leads when the fault is injected."""
FAULTS_PER_S = 0.8
FIRST_S = 1.0
ROLLS_PER_S = 0.8
REQUEST_LIVES_S = CHANGE_TIMEOUT_S + 4.0
"""How long a request to change voters may stay active, including the longest network and disk delays."""
DISK_CALLS = ("write", "sync", "replace", "sync_directory", "remove", "open_append", "truncate")
PROCESS_CALLS = ("send", "apply", "snapshot", "restore")
"""The calls, other than disk calls, at which a failpoint can kill a process (`process.Process.passes`)."""
DISK_ERRORS = ("sync", "sync", "sync_directory", "replace", "write")
_WEIGHTS = {
    "kill": 6,
    "failpoint": 6,
    "kill_all": 1,
    "pause": 3,
    "partition": 3,
    "link": 3,
    "isolate": 3,
    "reset": 3,
    "slow_link": 1,
    "skew": 1,
    "disk_full": 2,
    "disk_error": 2,
    "disk_slow": 1,
    "wipe": 1,
    "compact": 1,
    "restore": 2,
    "voter": 5,
}


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    number: int
    at: float
    """Seconds since the start of the run."""
    kind: str
    node: str = ""
    for_s: float = 0.0
    others: tuple[str, ...] = ()
    one_way: bool = False
    power: bool = False
    """Whether a kill also crashes the host, losing unsynced bytes and renames, or a cut also resets connections."""
    call: str = ""
    after: bool = False
    count: int = 1
    value: float = 0.0


def plan(seed: int, config: Config, seconds: float, only: tuple[str, ...] = ()) -> list[Fault]:
    """Draw the faults of one run from its seed.

    Each seed leaves out some kinds of fault, so that the rest coincide more often. If `only` is given, just those kinds
    are drawn, with equal weights.
    """
    rng = random.Random(f"{seed}/faults")
    names = [f"n{place}" for place in range(config.nodes)]
    names += [f"x{place}" for place in range(config.learners)]
    kinds = [kind for kind in _WEIGHTS if rng.random() < 0.65] or ["kill"]
    if config.rolls:
        # The first version neither changes voters nor notices a copy.
        kinds = [kind for kind in kinds if kind not in ("voter", "restore")] or ["kill"]
    if len(names) == 1:
        kinds = [kind for kind in kinds if kind not in _OF_TWO] or ["kill"]
    rate = FAULTS_PER_S * rng.choice((0.5, 1.0, 2.0))
    faults: list[Fault] = []
    at = FIRST_S
    while (at := at + rng.expovariate(rate)) < seconds:
        kind = rng.choices(only or kinds, None if only else [_WEIGHTS[kind] for kind in kinds])[0]
        faults.append(_draw(rng, len(faults), round(at, 4), kind, names))
    return faults


def plan_rolls(seed: int, config: Config, seconds: float, number: int) -> list[Fault]:
    """Draw the faults that upgrade or downgrade a node, about one per second.

    They are numbered from `number` on, after the run's other faults.
    """
    rng = random.Random(f"{seed}/rolls")
    names = [*(f"n{place}" for place in range(config.nodes))]
    names += [f"x{place}" for place in range(config.learners)]
    times = sorted(rng.uniform(FIRST_S, seconds) for _ in range(round(seconds * ROLLS_PER_S)))
    return [
        Fault(number + place, round(at, 4), "roll", node=rng.choice(names), for_s=rng.random())
        for place, at in enumerate(times)
    ]


def _draw(rng: random.Random, number: int, at: float, kind: str, names: list[str]) -> Fault:
    node = LEADER if rng.random() < 0.4 else rng.choice(names)
    fault = Fault(
        number,
        at,
        kind,
        node=node,
        for_s=round(rng.choice((0.05, 0.4, 1.0, 2.5)) * rng.uniform(0.5, 1.5), 4),
        one_way=rng.random() < 0.4,
        power=rng.random() < 0.6,
    )
    match kind:
        case "failpoint":
            return msgspec.structs.replace(
                fault,
                call=rng.choice((*DISK_CALLS, *PROCESS_CALLS, "write", "sync", "send")),
                after=rng.random() < 0.5,
                count=rng.choice((1, 1, 2, 3)),
            )
        case "partition":
            side = rng.sample(names, rng.randint(1, len(names) - 1))
            return msgspec.structs.replace(fault, node="", others=tuple(sorted(side)))
        case "link" | "reset" | "slow_link":
            pair = tuple(rng.sample(names, 2))
            return msgspec.structs.replace(
                fault, node="", others=pair, value=round(rng.uniform(0.02, 0.4), 3)
            )
        case "skew":
            return msgspec.structs.replace(
                fault, value=round(rng.uniform(0.75, 1.3), 3), for_s=10.0
            )
        case "disk_slow":
            return msgspec.structs.replace(fault, value=rng.choice((0.02, 0.2, 1.5)))
        case "disk_error":
            return msgspec.structs.replace(fault, call=rng.choice(DISK_ERRORS))
        case "kill_all":
            return msgspec.structs.replace(fault, node="")
        case "wipe":
            return msgspec.structs.replace(fault, node=rng.choice(names))
        case "restore":
            value = round(rng.uniform(0.1, 6.0), 3)
            return msgspec.structs.replace(fault, value=value, after=rng.random() < 0.5)
        case "voter":
            return msgspec.structs.replace(fault, others=(rng.choice(names),))
        case _:
            return fault


class Nemesis:
    """The fault injector, which applies a schedule to a cluster."""

    def __init__(self, cluster: Cluster, schedule: list[Fault]) -> None:
        self.cluster = cluster
        self.counts: dict[str, int] = {}
        self._over = False
        self._requests: list[tuple[float, str]] = []
        """The time of each request to change the voters, and the node to be added or removed."""
        self._lost_since = 0
        """The commit index at which the oldest of the currently lost data directories was up to date."""
        for fault in schedule:
            cluster.world.at(START_S + fault.at, self._strike, fault)

    def stop(self) -> None:
        """End all active faults now, and cancel those still scheduled."""
        self._over = True
        self.cluster.heal()

    def _strike(self, fault: Fault) -> None:
        if self._over:
            return
        name = fault.node
        if name == LEADER:
            leader = self.cluster.leader()
            if leader is None:
                return
            name = leader.name
        self.counts[fault.kind] = self.counts.get(fault.kind, 0) + 1
        self.cluster.world.note(5, fault.number)
        self._KINDS[fault.kind](self, fault, name)

    def _later(self, delay_s: float, action: Callable[[], object]) -> None:
        def unless_over() -> None:
            if not self._over:
                action()

        self.cluster.world.later(delay_s, unless_over)

    def _rng(self, fault: Fault) -> random.Random:
        return self.cluster.world.stream("fault", fault.number)

    # ------------------------------------------------------------------ processes

    def _kill(self, fault: Fault, name: str) -> None:
        if name in self.cluster.processes:
            self.cluster.kill(name, power=fault.power, rng=self._rng(fault))
            self._later(fault.for_s, lambda: self.cluster.revive(name))

    def _kill_all(self, fault: Fault, _name: str) -> None:
        rng = self._rng(fault)
        for name in sorted(self.cluster.processes):
            self.cluster.kill(name, power=fault.power, rng=rng)
            self._later(fault.for_s * rng.random(), lambda name=name: self.cluster.revive(name))  # type: ignore[misc]

    def _roll(self, fault: Fault, name: str) -> None:
        """Restart the node with the other version, as an upgrade or a downgrade."""
        self._kill(fault, name)
        self.cluster.roll(name)

    def _failpoint(self, fault: Fault, name: str) -> None:
        """Set a failpoint that kills the process in one of its next calls, and restart the process afterwards."""
        disk, cluster = self.cluster.disks[name], self.cluster
        disk.failpoint = Failpoint(fault.call, after=fault.after, count=fault.count)
        self._later(0.001, lambda: self._await_failpoint(fault, name, disk.failpoint, 0))
        if name not in cluster.processes:
            disk.failpoint = None

    def _await_failpoint(
        self, fault: Fault, name: str, point: Failpoint | None, polls: int
    ) -> None:
        disk, cluster = self.cluster.disks[name], self.cluster
        if name not in cluster.processes:
            if fault.power:
                disk.lose_power(self._rng(fault))
            self._later(fault.for_s, lambda: cluster.revive(name))
        elif polls < 60 and disk.failpoint is point:
            self._later(0.05, lambda: self._await_failpoint(fault, name, point, polls + 1))
        elif disk.failpoint is point:
            disk.failpoint = None

    def _pause(self, fault: Fault, name: str) -> None:
        process = self.cluster.processes.get(name)
        if process is not None:
            process.loop.pause()
            self._later(fault.for_s, process.loop.resume)

    def _skew(self, fault: Fault, name: str) -> None:
        self._set_rate(name, fault.value)
        self._later(fault.for_s, lambda: self._set_rate(name, 1.0))

    def _set_rate(self, name: str, rate: float) -> None:
        self.cluster.rates[name] = rate
        process = self.cluster.processes.get(name)
        if process is not None:
            process.loop.set_rate(rate)

    def _wipe(self, fault: Fault, name: str) -> None:
        self._lose(fault, name, None)

    def _restore(self, fault: Fault, name: str) -> None:
        """Copy the node's data directory now, and restore that copy `fault.value` seconds later.

        With `fault.after`, add the partitions that do the most harm: until the restore the node belongs to a bare
        majority, and afterwards it is alone with the voters that missed that period. Independently drawn faults hardly
        ever combine this way.
        """
        cluster, copy = self.cluster, self.cluster.copy(name)
        self._later(fault.value, lambda: self._lose(fault, name, copy))
        voters = cluster.checker.voters_at(cluster.checker.highest)
        if fault.after and name in voters and len(voters) > 2:
            others = [one for one in voters if one != name]
            behind = self._rng(fault).sample(others, (len(voters) - 1) // 2)
            split = msgspec.structs.replace(fault, one_way=False, power=True)
            before = msgspec.structs.replace(split, others=tuple(behind), for_s=fault.value)
            then = msgspec.structs.replace(split, others=(name, *behind), for_s=fault.for_s + 2.0)
            self._partition(before, name)
            self._later(fault.value, lambda: self._partition(then, name))

    def _lose(self, fault: Fault, name: str, copy: Copy | None) -> None:
        """Wipe a node's data directory or restore it from `copy`, unless too many directories would then be lost.

        Only a minority of the voters may be lost at a time, whatever state the others are in. A voter stays lost until
        it is proven, that is, until it counts toward quorums again.
        """
        cluster, checker = self.cluster, self.cluster.checker
        since = checker.highest if copy is None else copy.committed
        if checker.lost:
            since = min(since, self._lost_since)
        if not self._is_bearable({*checker.lost, name}, since):
            return
        self._lost_since = since
        if name in cluster.processes:
            cluster.kill(name, rng=self._rng(fault))
        if copy is None:
            cluster.wipe(name)
        else:
            cluster.restore(name, copy)
        what = "wiped" if copy is None else "restored"
        self.counts[what] = self.counts.get(what, 0) + 1
        self._later(fault.for_s, lambda: cluster.revive(name))

    def _is_bearable(self, lost: set[str], since: int, *changing: str) -> bool:
        """Return whether the cluster can tolerate losing the data directories of the nodes in `lost`.

        They must be a minority of every voter set since the index `since`, and of every set that pending requests may
        produce. One of the initial voters must also remain.
        """
        cluster = self.cluster
        possible = {frozenset(voters) for voters in cluster.checker.voters_since(since)}
        recent = [name for at, name in self._requests if at > cluster.world.now - REQUEST_LIVES_S]
        for name in (*recent, *changing):
            possible |= {voters ^ {name} for voters in possible}
        founders_remain = not lost.issuperset(cluster.voters)
        return founders_remain and all(2 * len(lost & one) < len(one) for one in possible if one)

    def _voter(self, fault: Fault, name: str) -> None:
        """Promote the node to a voter or demote it, by a request through the node in `fault.others`."""
        cluster, through = self.cluster, fault.others[0]
        process, lost = cluster.processes.get(through), set(cluster.checker.lost)
        if process is None or not process.registered:
            return
        # A lost node that is down or cut off may look healthy to the leader. Once it is back, the leader must notice.
        unseen = {one for one in lost if one not in cluster.processes or cluster.cuts}
        if unseen and not self._is_bearable(lost, self._lost_since, name):
            return
        self._requests.append((cluster.world.now, name))
        cluster.change_voters(through, name, votes=name not in process.raft.voters)

    def _compact(self, _fault: Fault, name: str) -> None:
        process = self.cluster.processes.get(name)
        if process is not None and process.started:
            process.compact()

    # ------------------------------------------------------------------ the network

    def _partition(self, fault: Fault, _name: str) -> None:
        rest = [name for name in self.cluster.names if name not in fault.others]
        pairs = [(one, other) for one in fault.others for other in rest]
        self._cut(fault, pairs)

    def _link(self, fault: Fault, _name: str) -> None:
        self._cut(fault, [(fault.others[0], fault.others[1])])

    def _isolate(self, fault: Fault, name: str) -> None:
        self._cut(fault, [(name, other) for other in self.cluster.names if other != name])

    def _cut(self, fault: Fault, pairs: list[tuple[str, str]]) -> None:
        if not fault.one_way:
            pairs = pairs + [(other, one) for one, other in pairs]
        cuts = self.cluster.cuts
        for pair in pairs:
            cuts.cut(*pair)
        if fault.power:  # the break is noticed: connections are reset as well
            for pair in pairs:
                self.cluster.network.reset(*pair)
        self._later(fault.for_s, lambda: [cuts.mend(*pair) for pair in pairs])

    def _reset(self, fault: Fault, _name: str) -> None:
        self.cluster.network.reset(*fault.others)

    def _slow_link(self, fault: Fault, _name: str) -> None:
        pair, slow = (fault.others[0], fault.others[1]), self.cluster.cuts.slow_s
        slow[pair] = fault.value
        self._later(fault.for_s, lambda: slow.pop(pair, None))

    # ------------------------------------------------------------------ disks

    def _disk_full(self, fault: Fault, name: str) -> None:
        self._disk_fails(fault, name, ("write", "open_append"), errno.ENOSPC)

    def _disk_error(self, fault: Fault, name: str) -> None:
        self._disk_fails(fault, name, (fault.call,), errno.EIO)

    def _disk_fails(self, fault: Fault, name: str, calls: tuple[str, ...], number: int) -> None:
        fail = self.cluster.disks[name].fail
        for call in calls:
            fail[call] = number
            self._later(fault.for_s, lambda call=call: fail.pop(call, None))  # type: ignore[misc]

    def _disk_slow(self, fault: Fault, name: str) -> None:
        slow = self.cluster.slow_disk_s
        slow[name] = fault.value
        self._later(fault.for_s, lambda: slow.pop(name, None))

    _KINDS: ClassVar[dict[str, Callable[[Nemesis, Fault, str], None]]] = {}


Nemesis._KINDS.update(
    kill=Nemesis._kill,
    failpoint=Nemesis._failpoint,
    kill_all=Nemesis._kill_all,
    roll=Nemesis._roll,
    pause=Nemesis._pause,
    partition=Nemesis._partition,
    link=Nemesis._link,
    isolate=Nemesis._isolate,
    reset=Nemesis._reset,
    slow_link=Nemesis._slow_link,
    skew=Nemesis._skew,
    disk_full=Nemesis._disk_full,
    disk_error=Nemesis._disk_error,
    disk_slow=Nemesis._disk_slow,
    wipe=Nemesis._wipe,
    restore=Nemesis._restore,
    voter=Nemesis._voter,
    compact=Nemesis._compact,
)
