"""A launch line with its faults, as data, and how a seed determines both."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence, Set
from enum import StrEnum
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from chaos.launcher.scripts.model import SAMPLES

OURS, TORCHRUN = "distroml-run", "torchrun"
ENDPOINT, PORT = "node-0", 25000
STEPS_PER_FAULT = 40
SHORT_TIMEOUT_S = 8
PATIENCE_S = 60
"""How much longer than the longest fault the launchers wait for a host, and a patient collective for a rank."""
AMPLE_RESTARTS = 20
STATE_DIR = "../state/kept"
"""The state directory, as seen from the working folder."""
GRACE_S, STATE_EVERY_S, SNAPSHOT_EVERY, BALLAST_MIB = 16, 3, 4, 16
"""The settings of a run with ``--state-dir``. The ballast makes a write long enough to be interrupted."""

_T = TypeVar("_T")


class Mode(StrEnum):
    """The script, and how it recovers."""

    RESUMES = "resumes"
    NEVER_RESUMES = "never-resumes"
    STEPS = "steps"
    EPOCHS = "epochs"
    IN_PLACE = "in-place"

    @property
    def uses_torch(self) -> bool:
        return self in (Mode.STEPS, Mode.EPOCHS, Mode.IN_PLACE)


class Kind(StrEnum):
    RANK_KILL = "rank-kill"
    DEVICE_ERROR = "device-error"
    """A GPU fails once."""
    DEVICE_LOST = "device-lost"
    """A host's GPUs fail for good."""
    LAUNCHER_KILL = "launcher-kill"
    HOST_KILL = "host-kill"
    """All processes of a host die, and their peers see the connections close."""
    POWER_LOSS = "power-loss"
    """A host vanishes without a packet."""
    OUTAGE = "outage"
    PAUSE = "pause"
    LATE_DNS = "late-dns"
    """At the start, the endpoint's name resolves on its own host only."""
    SIGTERM = "sigterm"
    CTRL_C = "ctrl-c"
    SIGNAL_ALL = "signal-all"
    """All processes get SIGTERM, as under Slurm."""
    DEADLINE = "deadline"
    """A deadline is announced, at which all hosts are killed without a signal."""
    EXCEPTION = "exception"
    HANG = "hang"
    """A rank hangs, and then the launchers get SIGTERM."""
    KILL_ALL = "kill-all"
    KILL_IN_WRITE = "kill-in-write"
    FULL_DISK = "full-disk"
    """The state directory's disk fills up, and then the launchers get SIGTERM."""
    HOST_MISSING = "host-missing"
    """A host is lost, and at once the other launchers get SIGTERM."""
    HOST_LEAVES = "host-leaves"
    """One launcher gets SIGTERM, and the others go on."""
    HOST_JOINS = "host-joins"
    """A host is added to a run that is short of hosts."""


LOSSES = (Kind.LAUNCHER_KILL, Kind.HOST_KILL, Kind.POWER_LOSS)
SIGNALS = (Kind.SIGTERM, Kind.CTRL_C, Kind.SIGNAL_ALL)
BREAKDOWNS = (Kind.EXCEPTION, Kind.HANG, Kind.HOST_MISSING)
"""The endings that allow no fresh snapshot."""
DISASTERS = (Kind.KILL_ALL, Kind.KILL_IN_WRITE, Kind.FULL_DISK)
"""The endings that allow no write."""
ENDINGS = (*SIGNALS, Kind.DEADLINE, *BREAKDOWNS, *DISASTERS)
"""The faults that end a whole run with ``--state-dir``."""
MOVES = (Kind.HOST_LEAVES, Kind.HOST_JOINS)
"""The faults that only a schedule of resizes has."""


class Resizes(StrEnum):
    """The model of a run whose faults change its number of ranks."""

    NONE = ""
    DDP = "ddp"
    FSDP2 = "fsdp2"


class Aim(StrEnum):
    """The part of a shrink or a growth at which a further kill is aimed."""

    NONE = ""
    REQUEST = "a rank once it is asked to make room"
    LAST_STEP = "a rank after its last step at the old size"
    NEW_RANK = "a rank on its way to its first step"
    NEW_HOST = "the new host on its way to its first step"


class Successor(StrEnum):
    """Where the scheduler starts the launcher that it has lost."""

    NONE = "nowhere"
    SAME_HOST = "the same host"
    SAME_NAME = "a new host with the same name"
    NEW_NAME = "a new host with a new name"


class Fault(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A fault that strikes when training first reaches a step, and not before the previous fault is over."""

    kind: Kind
    step: int
    rank: int = 0
    """The target of a fault of ranks or devices, modulo the world size."""
    slots: tuple[int, ...] = ()
    """The targets of a fault of hosts. A slot is a place in the allocation, which a successor inherits."""
    lasts_s: int = 0
    """The time until the fault heals, the successor starts, or a rank's failure is reported after its peers' errors.

    Of an ending, it is the time between the signals of two hosts.
    """
    successor: Successor = Successor.NONE
    dns_s: int = 0
    """How long the other hosts go on resolving names as before the successor came."""
    aborts: bool = False
    """Whether a device's error is native output and SIGABRT instead of an exception."""
    twice: bool = False
    """Whether the first rank that starts after a kill is killed too."""
    utterly: bool = False
    """Whether a missing host has vanished without a packet, or a full disk has no byte left."""
    aim: Aim = Aim.NONE
    delay_ms: int = 0
    """The time from the moment of ``aim`` to the kill."""

    def successors(self, index: int) -> list[str]:
        """Return the names of the machines that replace the targets, given the fault's index in its schedule."""
        return [f"m{slot}f{index}" for slot in self.slots]

    def __str__(self) -> str:
        text = f"step {self.step}: {self.kind}"
        if self.kind is Kind.LATE_DNS:
            return f"{text} for {self.lasts_s} s"
        if self.kind in ENDINGS:
            apart = f", {self.lasts_s} s apart" * bool(self.lasts_s)
            return f"{text}{', utterly' * self.utterly}{apart}, each launcher started again on {self.successor}"
        if not self.slots:
            details = {
                ", as an abort": self.aborts,
                f", reported {self.lasts_s} s after its echo": self.lasts_s,
                ", and again during the recovery": self.twice,
            }
            return f"{text} of rank {self.rank}" + "".join(filter(details.get, details))
        text += f" of host {' and '.join(map(str, self.slots))}"
        if self.aim:
            return f"{text}, and a kill of {self.aim}, {self.delay_ms} ms late"
        if self.kind in MOVES:
            return text
        if self.kind not in LOSSES:
            return f"{text} for {self.lasts_s} s"
        if self.successor is Successor.NONE:
            return f"{text}, for good"
        late = f", which resolves {self.dns_s} s late" if self.dns_s else ""
        return f"{text}, started again after {self.lasts_s} s on {self.successor}{late}"


class Schedule(Struct, frozen=True, kw_only=True):
    """Everything that a replay needs."""

    seed: int = 0
    mode: Mode = Mode.RESUMES
    static: bool = False
    hosts: int
    fewest: int
    most: int
    ranks_per_host: int = 1
    max_restarts: int | None = None
    shared_home: bool = False
    impatient: bool = False
    """Whether a collective times out before a silent host counts as lost."""
    loads_own_save: bool = True
    """Whether a script with ``--state-dir`` also has checkpoint code."""
    rehearses: bool = False
    """Whether standby processes rehearse at once, and the first fault waits until they are warm."""
    resizes: Resizes = Resizes.NONE
    every: int = 1
    """The steps between the memory snapshots of a run that resizes."""
    has_fixed_batch: bool = False
    """Whether its script leaves it to ``--keep-batch-of`` to keep the global batch."""
    writes_states: bool = False
    """Whether it has ``--state-dir``, which it should never need."""
    has_standby: bool = True
    faults: tuple[Fault, ...]

    @property
    def worlds(self) -> list[int]:
        """The number of ranks of a run that resizes, at first and after each fault."""
        hosts = [self.hosts]
        for fault in self.faults:
            joins = fault.kind is Kind.HOST_JOINS
            hosts.append(hosts[-1] + (fault.aim is not Aim.NEW_HOST if joins else -1))
        return [count * self.ranks_per_host for count in hosts]

    @property
    def keeps_state(self) -> bool:
        return any(fault.kind in ENDINGS for fault in self.faults)

    @property
    def steps(self) -> int:
        return (self.faults[-1].step // STEPS_PER_FAULT + 2) * STEPS_PER_FAULT

    @property
    def join_timeout_s(self) -> int:
        return PATIENCE_S + max(fault.lasts_s + fault.dns_s for fault in self.faults)

    @property
    def collective_timeout_s(self) -> int:
        """The script's timeout. TCP backs off during an outage, and may be silent for as long again."""
        longest_s = max(fault.lasts_s for fault in self.faults)
        return SHORT_TIMEOUT_S if self.impatient else PATIENCE_S + 2 * longest_s

    @property
    def longest_wait_s(self) -> int:
        """The time without a step or a fault after which every timeout of the launch line has passed."""
        return self.collective_timeout_s + self.join_timeout_s + PATIENCE_S // 2

    def command(self, launcher: str, slot: int | str) -> list[str]:
        """Return the launch line of a host. Under torchrun, which has no ``--on-restart``, a script always resumes."""
        nnodes = f"{self.fewest}:{self.most}" if self.fewest < self.most else self.most
        line = f"{launcher} --nnodes {nnodes} --nproc-per-node {self.ranks_per_host}"
        if self.static:
            line += f" --node-rank {slot} --master-addr {ENDPOINT} --master-port {PORT}"
            line += f" --rdzv-conf timeout={self.join_timeout_s}"
        else:
            line += f" --rdzv-backend c10d --rdzv-endpoint {ENDPOINT}:{PORT} --rdzv-id {self.seed}"
            line += f" --rdzv-conf join_timeout={self.join_timeout_s},last_call_timeout=5"
        if self.max_restarts is not None:
            line += f" --max-restarts {self.max_restarts}"
        if self.resizes:
            return (line + self._words_of_resizes()).split()
        resumes = self.mode is not Mode.NEVER_RESUMES and self.loads_own_save
        in_place = self.mode is Mode.IN_PLACE
        if launcher == OURS:
            line += " --on-restart=--resume" * resumes + " --in-place" * in_place
        if self.keeps_state:
            line += f" --state-dir {STATE_DIR} --shutdown-timeout {GRACE_S}"
            if any(fault.kind in DISASTERS for fault in self.faults):
                line += f" --state-every {STATE_EVERY_S}s"
            line += " --no-standby" * (self.max_restarts == 0)
        script = "with_torch" if self.mode.uses_torch else "sockets"
        line += f" -m chaos.launcher.scripts.{'with_accelerate' if in_place else script}"
        line += f" --steps {self.steps} --timeout {self.collective_timeout_s}"
        line += f" --every {SNAPSHOT_EVERY} --ballast {BALLAST_MIB}" * self.keeps_state
        line += " --epochs" * (self.mode is Mode.EPOCHS)
        line += " --resume" * (resumes and launcher == TORCHRUN)
        return line.split()

    def _words_of_resizes(self) -> str:
        ranks = self.most * self.ranks_per_host
        line = f" --keep-batch-of {ranks}" * self.has_fixed_batch
        line += f" --state-dir {STATE_DIR} --state-every {STATE_EVERY_S}s" * self.writes_states
        line += " --no-standby" * (not self.has_standby)
        line += f" -m chaos.launcher.scripts.with_samples --steps {self.steps}"
        line += f" --timeout {self.collective_timeout_s} --every {self.every}"
        line += " --sharded" * (self.resizes is Resizes.FSDP2)
        return line + f" --batch {SAMPLES // ranks}" * self.has_fixed_batch

    def __str__(self) -> str:
        home = "a shared home" if self.shared_home else "no shared home"
        head = f"seed {self.seed}: {self.mode}, {self.hosts} host{'s' * (self.hosts > 1)}, {home}"
        head += ", with rehearsals" * self.rehearses
        return "\n  ".join([head, " ".join(self.command(OURS, "N")), *map(str, self.faults)])


def draw(seed: int) -> Schedule:
    """Return a seed's schedule. Its faults always leave a launcher that knows the run, and in the end enough hosts."""
    rng = random.Random(f"launcher {seed}")
    line = _draw_line(rng, seed)
    faults: list[Fault] = []
    if line.hosts > 1 and rng.random() < 0.1:
        faults.append(Fault(kind=Kind.LATE_DNS, step=0, lasts_s=_seconds(rng)))
    count = _weighted(rng, {1: 3, 2: 5, 3: 2})
    for number in range(count):
        step = number * STEPS_PER_FAULT + rng.randrange(12, 24)
        faults.append(_draw_fault(rng, replace(line, faults=tuple(faults)), step, number == count - 1))  # fmt: skip
    rehearses = line.mode.uses_torch and line.max_restarts != 0 and rng.random() < 0.7
    return replace(line, faults=tuple(faults), rehearses=rehearses)


def draw_endings(seed: int) -> Schedule:
    """Return a seed's schedule with ``--state-dir``: two or three endings, and a last run that finishes."""
    rng = random.Random(f"endings {seed}")
    hosts = _weighted(rng, {1: 2, 2: 6, 3: 1})
    # Writes at a short interval give a disaster a state to spare, but would hide a missed deadline.
    kinds = [*SIGNALS, *BREAKDOWNS, *rng.choice([DISASTERS, DISASTERS, (Kind.DEADLINE,) * 2])]
    kinds = [kind for kind in kinds if hosts > 1 or kind is not Kind.HOST_MISSING]
    faults = [
        Fault(
            kind=kind,
            step=number * STEPS_PER_FAULT + rng.randrange(12, 24),
            rank=rng.randrange(6),
            slots=tuple(range(hosts)),
            lasts_s=rng.choice((0, 0, 2)) if kind in SIGNALS and hosts > 1 else 0,
            successor=rng.choice((Successor.SAME_HOST, Successor.NEW_NAME)),
            utterly=kind in (Kind.HOST_MISSING, Kind.FULL_DISK) and rng.random() < 0.5,
        )
        for number, kind in enumerate(rng.sample(kinds, rng.randint(2, 3)))
    ]
    return Schedule(
        seed=seed,
        mode=_weighted(rng, {Mode.STEPS: 2, Mode.EPOCHS: 2, Mode.IN_PLACE: 1}),
        static=rng.random() < 0.4,
        hosts=hosts,
        fewest=hosts,
        most=hosts,
        ranks_per_host=2 if hosts == 1 else 1,
        max_restarts=rng.choice((None, 0)),
        shared_home=rng.random() < 0.4,
        loads_own_save=rng.random() < 0.3,
        faults=tuple(faults),
    )


def draw_resizes(seed: int) -> Schedule:
    """Return a seed's schedule in which a run shrinks and grows two or three times, with no save of its own."""
    rng = random.Random(f"resizes {seed}")
    most, static = rng.choice((2, 3)), rng.random() < 0.3
    hosts = most - (not static and rng.random() < 0.25)
    present, faults = set(range(hosts)), list[Fault]()
    for number in range(rng.randint(2, 3)):
        step = number * STEPS_PER_FAULT + rng.randrange(12, 24)
        fault = _draw_move(rng, Fault(kind=Kind.HOST_JOINS, step=step), present, most, faults)
        faults.append(fault)
        present ^= set() if fault.aim is Aim.NEW_HOST else set(fault.slots)
    return Schedule(
        seed=seed,
        mode=Mode.EPOCHS,
        resizes=rng.choice((Resizes.DDP, Resizes.FSDP2)),
        static=static,
        hosts=hosts,
        fewest=1,
        most=most,
        ranks_per_host=2 if most == 2 and rng.random() < 0.4 else 1,
        shared_home=rng.random() < 0.4,
        loads_own_save=False,
        every=rng.choice((1, 3, 4)),
        has_fixed_batch=rng.random() < 0.3,
        writes_states=rng.random() < 0.3,
        has_standby=rng.random() < 0.7,
        faults=tuple(faults),
    )


def _draw_move(
    rng: random.Random, join: Fault, present: Set[int], most: int, before: Sequence[Fault]
) -> Fault:
    """Draw the loss of one of the ``present`` slots, or complete ``join``."""
    absent = sorted(set(range(most)) - present)
    if absent and (len(present) == 1 or rng.random() < 0.6):
        aims = {Aim.NONE: 4, Aim.REQUEST: 1, Aim.LAST_STEP: 2, Aim.NEW_RANK: 2, Aim.NEW_HOST: 2}
        # The first slot has the endpoint, without which no other host could find the run.
        successor = rng.choice((Successor.SAME_NAME, Successor.NEW_NAME))
        fault = replace(join, slots=(absent[0],), successor=successor, aim=_weighted(rng, aims))
    else:
        slot = rng.choice(sorted(present))
        kinds = {Kind.HOST_KILL: 4, Kind.LAUNCHER_KILL: 2, Kind.HOST_LEAVES: 2}
        # Of two hosts, the one with the vote must not vanish without a packet. That is the first while it lasts.
        if slot and not any(0 in fault.slots for fault in before):
            kinds[Kind.POWER_LOSS] = 3
        aim = rng.choice((Aim.NONE, Aim.NEW_RANK))
        fault = replace(join, kind=_weighted(rng, kinds), slots=(slot,), aim=aim)
    is_delayed = fault.aim in (Aim.NEW_RANK, Aim.NEW_HOST)
    delay_ms = rng.choice((0, 50, 150, 400, 1000)) if is_delayed else 0
    return replace(fault, rank=rng.randrange(12), delay_ms=delay_ms)


def _draw_line(rng: random.Random, seed: int) -> Schedule:
    modes = {
        Mode.RESUMES: 70,
        Mode.NEVER_RESUMES: 18,
        Mode.STEPS: 3,
        Mode.EPOCHS: 5,
        Mode.IN_PLACE: 4,
    }
    mode = _weighted(rng, modes)
    sizes = {1: 1, 2: 5, 3: 3} if mode.uses_torch else {1: 1, 2: 7, 3: 7, 4: 3, 5: 2}
    hosts = _weighted(rng, sizes)
    most = max(hosts - _weighted(rng, {0: 5, 1: 4, 2: 1}), 1)
    if (
        mode.uses_torch
    ):  # each rank costs seconds of imports, and only a second host keeps a lost one's state
        most = min(hosts, 2)
    is_elastic = most > 1 and mode is not Mode.IN_PLACE and rng.random() < 0.35
    return Schedule(
        seed=seed,
        mode=mode,
        static=rng.random() < 0.4,
        hosts=hosts,
        fewest=rng.randrange(1, most) if is_elastic else most,
        most=most,
        ranks_per_host=2 if hosts == 1 or (not mode.uses_torch and rng.random() < 0.2) else 1,
        max_restarts=_weighted(rng, {None: 14, AMPLE_RESTARTS: 4, 1: 1, 0: 1}),
        shared_home=rng.random() < 0.4,
        impatient=not mode.uses_torch and rng.random() < 0.3,
        faults=(),
    )


def _draw_fault(rng: random.Random, before: Schedule, step: int, is_last: bool) -> Fault:
    gone = {
        slot
        for fault in before.faults
        if fault.kind in LOSSES and fault.successor is Successor.NONE
        for slot in fault.slots
    }
    slots = sorted(set(range(before.hosts)) - gone)
    room = len(slots) - before.fewest - sum(f.kind is Kind.DEVICE_LOST for f in before.faults)
    kinds = {Kind.RANK_KILL: 3, Kind.DEVICE_ERROR: 2, Kind.PAUSE: 3}
    if len(slots) > 1:
        kinds |= {Kind.OUTAGE: 4, Kind.LAUNCHER_KILL: 2, Kind.HOST_KILL: 3, Kind.POWER_LOSS: 4}
    if room:
        kinds[Kind.DEVICE_LOST] = 2
    fault = Fault(kind=_weighted(rng, kinds), step=step)
    if fault.kind in (Kind.RANK_KILL, Kind.DEVICE_ERROR, Kind.DEVICE_LOST):
        is_kill = fault.kind is Kind.RANK_KILL
        can_be_late = is_kill or (fault.kind is Kind.DEVICE_ERROR and not before.mode.uses_torch)
        return replace(
            fault,
            rank=rng.randrange(before.most * before.ranks_per_host),
            lasts_s=rng.randint(1, 8) if can_be_late and rng.random() < 0.5 else 0,
            aborts=fault.kind is Kind.DEVICE_ERROR and rng.random() < 0.5,
            twice=is_kill and rng.random() < 0.25,
        )
    count = 2 if len(slots) > 2 and rng.random() < 0.15 else 1
    # The first host has the endpoint, rank 0 and a vote, so its loss has the most consequences.
    targets = slots[:count] if rng.random() < 0.3 else sorted(rng.sample(slots, count))
    fault = replace(fault, slots=tuple(targets), lasts_s=_seconds(rng))
    if fault.kind not in LOSSES:
        return fault
    # Without the endpoint, a later successor could not find the run.
    if room >= count and (is_last or 0 not in fault.slots) and rng.random() < 0.4:
        return replace(fault, lasts_s=0)
    successor = Successor.SAME_HOST
    if fault.kind is not Kind.LAUNCHER_KILL:
        successor = _weighted(rng, {successor: 1, Successor.SAME_NAME: 2, Successor.NEW_NAME: 2})
    is_late = successor is not Successor.SAME_HOST and rng.random() < 0.45
    return replace(
        fault,
        successor=successor,
        lasts_s=min(fault.lasts_s, 30),
        dns_s=rng.randint(3, 20) if is_late else 0,
    )


def _seconds(rng: random.Random) -> int:
    """Draw a duration: mostly below the node timeout of 15 s or just beyond it, and rarely beyond the quorum's of 60 s."""
    return rng.randint(*_weighted(rng, {(1, 12): 48, (13, 25): 36, (26, 60): 9, (61, 90): 7}))


def _weighted(rng: random.Random, weights: Mapping[_T, int]) -> _T:
    return rng.choices(list(weights), list(weights.values()))[0]
