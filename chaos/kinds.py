"""The catalog of fault kinds, with the description, requirements, duration and parameters of each.

``schedule`` samples from the catalog, ``faults`` implements it, and ``python -m chaos list-faults`` prints it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Any

from msgspec import Struct


class Family(StrEnum):
    """The part of the system that a fault targets."""

    PROCESS = "process"
    SCRIPT = "script"
    NETWORK = "network"
    DISK = "disk"
    STORE = "store"
    TIME = "time"
    CLUSTER = "cluster"
    HEALTH = "health"
    """Silent faults: nothing crashes."""
    POOL = "pool"


class Need(StrEnum):
    """A capability of the machine or the run that a fault requires."""

    NAMESPACES = "namespaces"
    """A network namespace per node, which requires root, iproute2 and nftables."""
    DISKS = "disks"
    """A small tmpfs per node and for the store, which requires root."""
    DELAYS = "delays"
    """A kernel with the queueing discipline netem, or with taps and traffic control for ``chaos.delayer``."""
    OBJECTS = "objects"
    """An S3-compatible object store, which requires moto and aiobotocore."""
    SCRIPTS = "scripts"
    """Script jobs among the workloads."""


class Kind(Struct, frozen=True, kw_only=True):
    """One kind of fault."""

    name: str
    family: Family
    does: str
    needs: tuple[Need, ...] = ()
    lasts_s: tuple[float, float] = (0.0, 0.0)
    """The range of durations, sampled log-uniformly. Zero means that the fault needs no healing."""
    choices: dict[str, tuple[Any, ...]] = {}
    """The possible values of each parameter. Values such as "leader" are resolved at injection time."""


_NODE = ("leader", "follower", "any")
_THEN = ("worker", "agent", "node", "leader")
_BLINK_OR_LONG = (0.1, 30.0)
_DOWN = (0.3, 10.0)
_P, _N, _D, _S = Family.PROCESS, Family.NETWORK, Family.DISK, Family.STORE
_CUT = (Need.NAMESPACES,)
_OBJECTS = (Need.OBJECTS,)
_SCRIPTS = (Need.SCRIPTS,)

KINDS: tuple[Kind, ...] = (
    Kind(name="worker-kill", family=_P, does="SIGKILL of one worker", choices={"count": (1,)}),
    Kind(
        name="workers-kill",
        family=_P,
        does="SIGKILL of several workers at once",
        choices={"count": (2, 3, 4)},
    ),
    Kind(name="worker-term", family=_P, does="SIGTERM of one worker", choices={"count": (1,)}),
    Kind(
        name="worker-stop",
        family=_P,
        does="SIGSTOP of one worker, then SIGCONT",
        lasts_s=_BLINK_OR_LONG,
        choices={"count": (1,)},
    ),
    Kind(
        name="forkserver-kill",
        family=_P,
        does="SIGKILL of a node's forkserver, and so of its workers",
        choices={"node": _NODE},
    ),
    Kind(
        name="agent-kill",
        family=_P,
        does="SIGKILL of a node's agent alone; its workers may be adopted by the next one",
        lasts_s=_DOWN,
        choices={"node": ("follower", "any")},
    ),
    Kind(
        name="agent-term",
        family=_P,
        does="SIGTERM of a node's agent",
        lasts_s=_DOWN,
        choices={"node": _NODE},
    ),
    Kind(
        name="agent-stop",
        family=_P,
        does="SIGSTOP of a node's agent, then SIGCONT",
        lasts_s=_BLINK_OR_LONG,
        choices={"node": ("follower", "any")},
    ),
    Kind(
        name="leader-kill",
        family=_P,
        does="SIGKILL of the leader's agent",
        lasts_s=_DOWN,
        choices={"node": ("leader",)},
    ),
    Kind(
        name="leader-stop",
        family=_P,
        does="SIGSTOP of the leader's agent, then SIGCONT",
        lasts_s=_BLINK_OR_LONG,
        choices={"node": ("leader",)},
    ),
    Kind(
        name="node-off",
        family=_P,
        does="power failure of a node: agent, forkserver and workers at once",
        lasts_s=_DOWN,
        choices={"node": _NODE},
    ),
    Kind(name="majority-off", family=_P, does="power failure of a majority", lasts_s=_DOWN),
    Kind(name="all-off", family=_P, does="power failure of all nodes at once", lasts_s=_DOWN),
    Kind(
        name="kill-in-recovery",
        family=_P,
        does="kills a worker and, while its job recovers, something else",
        lasts_s=_DOWN,
        choices={"then": _THEN},
    ),
    Kind(
        name="kill-in-commit",
        family=_P,
        does="kills something when the files of a checkpoint appear and it is not committed",
        lasts_s=_DOWN,
        choices={"then": _THEN},
    ),
    Kind(
        name="kill-in-election",
        family=_P,
        does="kills the leader's agent and, while there is none, another one",
        lasts_s=_DOWN,
    ),
    Kind(
        name="crash-loop",
        family=_P,
        does="kills a node's agent again and again, soon after each start",
        lasts_s=(3.0, 15.0),
        choices={"node": ("follower", "any"), "up_s": (0.1, 0.6, 1.5)},
    ),
    Kind(
        name="script-kill",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="SIGKILL or SIGTERM of one or several scripts; their workers stay",
        choices={"count": (1, 1, 4), "signal": ("SIGKILL", "SIGTERM")},
    ),
    Kind(
        name="script-stop",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="SIGSTOP of a script, then SIGCONT",
        lasts_s=_BLINK_OR_LONG,
    ),
    Kind(
        name="script-orphaned",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="SIGKILL of a script's worker, which leaves the script's child behind",
    ),
    Kind(
        name="kill-in-save",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="kills a script, its worker or its node while a save is half written",
        lasts_s=_DOWN,
        choices={"then": ("script", "worker", "node")},
    ),
    Kind(
        name="standby-kill",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="SIGKILL of a standby process, and of the script that it is to replace",
    ),
    Kind(
        name="standby-stop",
        family=Family.SCRIPT,
        needs=_SCRIPTS,
        does="SIGSTOP of a standby process and SIGKILL of the script that it is to replace, then SIGCONT",
        lasts_s=_BLINK_OR_LONG,
    ),
    Kind(
        name="partition",
        family=_N,
        does="cuts one node off from all others, both ways",
        needs=_CUT,
        lasts_s=(0.5, 15.0),
        choices={"node": ("follower", "any"), "clients": (False, True)},
    ),
    Kind(
        name="partition-one-way",
        family=_N,
        does="drops what a node sends, or what it should receive",
        needs=_CUT,
        lasts_s=(0.5, 15.0),
        choices={"node": _NODE, "way": ("inbound", "outbound")},
    ),
    Kind(
        name="link-cut",
        family=_N,
        does="cuts the link between two nodes; both still reach the others",
        needs=_CUT,
        lasts_s=(0.5, 15.0),
        choices={"node": _NODE},
    ),
    Kind(
        name="leader-isolated",
        family=_N,
        does="cuts the leader off from all other nodes; clients still reach it",
        needs=_CUT,
        lasts_s=(0.5, 15.0),
        choices={"node": ("leader",), "clients": (False,)},
    ),
    Kind(
        name="link-flaps",
        family=_N,
        does="cuts and mends a node's links again and again",
        needs=_CUT,
        lasts_s=(2.0, 15.0),
        choices={"node": _NODE, "period_s": (0.1, 0.5, 2.0)},
    ),
    Kind(
        name="delay",
        family=_N,
        does="delays what a node sends, with jitter",
        needs=(Need.NAMESPACES, Need.DELAYS),
        lasts_s=(2.0, 15.0),
        choices={"node": _NODE, "delay_ms": (5, 30, 120)},
    ),
    Kind(
        name="loss",
        family=_N,
        does="loses a part of the packets that a node sends",
        needs=_CUT,
        lasts_s=(2.0, 15.0),
        choices={"node": _NODE, "loss": (0.01, 0.05, 0.2)},
    ),
    Kind(
        name="slow-link",
        family=_N,
        does="bounds the rate at which a node sends: its peers and clients read slowly",
        needs=_CUT,
        lasts_s=(2.0, 15.0),
        choices={"node": _NODE, "rate_kbit": (256, 2_000, 20_000)},
    ),
    Kind(
        name="reset",
        family=_N,
        does="resets all connections of a node, those of its workers and clients included",
        needs=_CUT,
        lasts_s=(0.2, 1.0),
        choices={"node": _NODE},
    ),
    Kind(
        name="disk-full",
        family=_D,
        does="leaves no byte free on a node's disk",
        needs=(Need.DISKS,),
        lasts_s=(1.0, 12.0),
        choices={"node": _NODE},
    ),
    Kind(
        name="disks-eaten",
        family=_D,
        does="takes each byte that becomes free on the disk of one node, or of all",
        needs=(Need.DISKS,),
        lasts_s=(3.0, 12.0),
        choices={"node": ("leader", "any", "all")},
    ),
    Kind(
        name="sync-error",
        family=_D,
        does="fsync fails with EIO on a node's disk (failpoint)",
        lasts_s=(0.5, 10.0),
        choices={"node": _NODE},
    ),
    Kind(
        name="sync-slow",
        family=_D,
        does="fsync takes longer on a node's disk (failpoint)",
        lasts_s=(2.0, 15.0),
        choices={"node": _NODE, "pause_s": (0.02, 0.2, 2.0)},
    ),
    Kind(
        name="shard-deleted",
        family=_D,
        does="deletes a file of a checkpoint, and perhaps kills all workers of its job",
        lasts_s=(3.0, 12.0),
        choices={"checkpoint": ("newest", "any"), "then_kill": (True, False)},
    ),
    Kind(
        name="shard-truncated",
        family=_D,
        does="cuts a file of a checkpoint short, and perhaps kills all workers of its job",
        lasts_s=(3.0, 12.0),
        choices={"checkpoint": ("newest", "any"), "then_kill": (True, False)},
    ),
    Kind(
        name="shard-flipped",
        family=_D,
        does="flips a bit in a file of a checkpoint, and perhaps kills all workers of its job",
        lasts_s=(3.0, 12.0),
        choices={"checkpoint": ("newest", "any"), "then_kill": (True, False)},
    ),
    Kind(
        name="blobs-flipped",
        family=_D,
        does="flips a bit in each blob of code and folders on a node, and kills a script; of a minority per run",
        needs=_SCRIPTS,
        choices={"node": _NODE},
    ),
    Kind(
        name="directory-lost",
        family=_D,
        does="power failure of a node that comes back without its data directory; of a minority per run",
        lasts_s=(0.5, 8.0),
        choices={"node": _NODE},
    ),
    Kind(
        name="directory-stale",
        family=_D,
        does="power failure of a node that comes back with an older copy of all its data but the Raft log; likewise",
        lasts_s=(0.5, 6.0),
        choices={"node": _NODE, "age_s": (2.5, 5.0)},
    ),
    Kind(
        name="directory-restored",
        family=_D,
        does="a voter is stopped or killed, and comes back from an older copy of its data directory; of a minority at a time",
        lasts_s=(0.5, 6.0),
        choices={"node": _NODE, "age_s": (1.0, 2.5, 5.0), "how": ("stopped", "killed")},
    ),
    Kind(
        name="store-down",
        family=_S,
        does="the checkpoint store cannot be reached by anybody",
        lasts_s=(1.0, 12.0),
    ),
    Kind(
        name="store-full",
        family=_S,
        does="leaves no byte free in the checkpoint store",
        needs=(Need.DISKS,),
        lasts_s=(1.0, 12.0),
    ),
    Kind(
        name="store-slow",
        family=_S,
        does="fsync in the checkpoint store takes longer (failpoint)",
        lasts_s=(2.0, 15.0),
        choices={"pause_s": (0.1, 0.5, 2.0)},
    ),
    Kind(
        name="store-error",
        family=_S,
        does="fsync in the checkpoint store fails with EIO (failpoint)",
        lasts_s=(1.0, 12.0),
    ),
    Kind(
        name="s3-down",
        family=_S,
        does="the object store refuses connections, or resets them",
        needs=_OBJECTS,
        lasts_s=(1.0, 12.0),
        choices={"how": ("refused", "reset")},
    ),
    Kind(
        name="s3-slow",
        family=_S,
        does="the object store answers later",
        needs=_OBJECTS,
        lasts_s=(2.0, 15.0),
        choices={"delay_s": (0.2, 1.0, 5.0)},
    ),
    Kind(
        name="s3-errors",
        family=_S,
        does="the object store answers 503, or resets requests in the middle of a part or once they were done",
        needs=_OBJECTS,
        lasts_s=(1.0, 12.0),
        choices={"share": (0.3, 0.7, 1.0)},
    ),
    Kind(
        name="clock-jump",
        family=Family.TIME,
        does="the wall clock of a node's processes jumps, and back again",
        lasts_s=(1.0, 20.0),
        choices={"node": _NODE, "offset_s": (-86_400.0, -30.0, 0.5, 30.0, 3_600.0, 86_400.0)},
    ),
    Kind(
        name="voter-removed",
        family=Family.CLUSTER,
        does="removes a voter that runs or is dead, or kills the leader meanwhile; then adds it again",
        lasts_s=(1.0, 12.0),
        choices={"node": _NODE, "how": ("runs", "runs", "dead", "leader-dies")},
    ),
    Kind(
        name="host-fails",
        family=Family.CLUSTER,
        does="kills each worker that one host starts; then takes the host back, if it was set aside",
        lasts_s=(3.0, 15.0),
    ),
)
ON_REQUEST: tuple[Kind, ...] = (
    Kind(
        name="job-pause",
        family=_P,
        does="a job is paused, then resumed; only if asked for by name",
        lasts_s=(0.1, 10.0),
    ),
)
"""Kinds that must be requested by name. ``all`` and families exclude them, so known seeds keep their schedules."""
_BITS = (12, 22, 30)
"""The float32 bits to flip, for a small change, a change of up to half the value, and an overflow."""
_UNTIL_TAKEN_BACK = (1.0, 5.0)
"""The duration range of one-shot faults. Afterwards a host that was set aside may get ranks again."""
SILENT: tuple[Kind, ...] = (
    Kind(
        name="state-flipped",
        family=Family.HEALTH,
        does="flips one bit of a weight or of the optimizer's state in a node's memory",
        lasts_s=_UNTIL_TAKEN_BACK,
        choices={"hurts": ("weight", "optimizer"), "bit": _BITS},
    ),
    Kind(
        name="result-flipped",
        family=Family.HEALTH,
        does="flips one bit of an activation or a gradient, of a job that audits every step",
        lasts_s=_UNTIL_TAKEN_BACK,
        choices={"hurts": ("activation", "gradient"), "bit": _BITS},
    ),
    Kind(
        name="nan-once",
        family=Family.HEALTH,
        does="one forward pass on a node gives NaN",
        lasts_s=_UNTIL_TAKEN_BACK,
        choices={"hurts": ("loss",)},
    ),
    Kind(
        name="host-errs",
        family=Family.HEALTH,
        does="a node flips a bit in each pass of the jobs that have audits",
        lasts_s=(1.0, 6.0),
        choices={"hurts": ("activation", "gradient"), "bit": (12, 22)},
    ),
    Kind(
        name="host-slow",
        family=Family.HEALTH,
        does="each pass on a node takes many times as long",
        lasts_s=(4.0, 12.0),
        choices={"hurts": ("speed",)},
    ),
)
"""Silent faults. ``all`` excludes them because they need their own jobs."""
OF_POOLS: tuple[Kind, ...] = (
    Kind(
        name="pool-shrinks",
        family=Family.POOL,
        does="lowers the pool's maximum to zero, then raises it again",
        lasts_s=(3.0, 15.0),
    ),
    Kind(name="pool-host-drained", family=Family.POOL, does="drains a host of the pool for good"),
    Kind(
        name="pool-host-off",
        family=Family.POOL,
        does="SIGKILL of everything on a host of the pool, which then starts again",
        lasts_s=_DOWN,
    ),
    Kind(
        name="provider-fails",
        family=Family.POOL,
        does="each call of the provider takes effect, and then fails",
        lasts_s=(3.0, 15.0),
    ),
)
"""Pool faults. ``all`` excludes them, and a run has a pool only if one of them is enabled."""
BY_NAME = {kind.name: kind for kind in (*KINDS, *ON_REQUEST, *SILENT, *OF_POOLS)}


class UnknownFault(Exception):
    """A requested name is neither a fault family nor a fault kind."""


def chosen(words: str) -> tuple[Kind, ...]:
    """Expand a comma-separated list of families and kinds into fault kinds. ``all`` stands for ``KINDS``.

    Raises:
        UnknownFault: the list is empty or contains an unknown name.
    """
    wanted = [word.strip() for word in words.split(",") if word.strip()]
    known = {"all", *(family.value for family in Family), *BY_NAME}
    if unknown := sorted(set(wanted) - known) or (["(nothing)"] if not wanted else []):
        raise UnknownFault(
            f"{', '.join(unknown)}: neither a family ({', '.join(f.value for f in Family)}), "
            "nor a kind that 'python -m chaos list-faults' shows, nor 'all'"
        )
    usual = (k for k in KINDS if {"all", k.family.value, k.name} & set(wanted))
    special = (k for k in (*SILENT, *OF_POOLS) if {k.family.value, k.name} & set(wanted))
    return (*usual, *(kind for kind in ON_REQUEST if kind.name in wanted), *special)


def possible(kinds: Iterable[Kind], has: Collection[Need]) -> tuple[Kind, ...]:
    """Return the kinds whose requirements are all in ``has``."""
    return tuple(kind for kind in kinds if all(need in has for need in kind.needs))
