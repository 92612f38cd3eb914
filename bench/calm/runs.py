"""Runs ``train`` once, in a folder of its own, and measures its steps and the processes around it."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from bench import torchrun
from bench.calm import train
from bench.processes import Broken, exact_cpu_s, parent_of, reaped_cpu_s, within
from distroml.common.host.process_tree import descendants_of

RANKS = 2
RUN_TIMEOUT_S = 900.0
STANDBYS = "standby processes"
KIND_AT_DEPTH = ("launcher", "node", "node", "forkserver", "workers", STANDBYS)
"""The kinds of processes beside the ranks, by their depth below the launcher. The node has a supervisor."""
KINDS = tuple(dict.fromkeys(KIND_AT_DEPTH))
CHORES = ("copying_s", "creating_s", "rewriting_s")


class Measured(NamedTuple):
    """The figures of one run, from the end of its first step to the end of its last."""

    step_s: float
    step_in_forwards: float
    """The time of a step as a multiple of the CPU time of its forward pass, which cancels the machine's speed."""
    waiting_percent: float
    """The share of the time in which a training thread waited for a core."""
    cpu_percent: dict[str, float]
    """The share of one core, by the kind of process."""
    late_cpu_percent: float
    """The share of all of them in the last part of the run, by when the standby processes should only wait."""
    chores: dict[str, float]
    """The least CPU time of each of ``CHORES``, as a multiple of that of a loop of arithmetic."""


async def measure(launcher: str, place: Path, steps: int, *arguments: str) -> Measured:
    """Train for ``steps`` timed steps under the launcher with this module name."""
    shutil.copy(train.__file__, place)
    options = ("--standalone", "--nproc-per-node", str(RANKS))
    script = ("train", f"--steps={steps}", *arguments)
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        async with (
            torchrun.launched(
                options,
                script,
                Path(temporary),
                {"XDG_STATE_HOME": temporary},
                launcher,
                polls_fast=False,
                folder=place,
            ) as run,
            within(RUN_TIMEOUT_S, f"{steps} steps under {launcher}"),
        ):
            first = [await run.event() for _ in range(RANKS)]
            ranks = {event["pid"] for event in first}
            before = cpu_s_by_kind(run.pid, ranks)
            late = [await run.event() for _ in range(RANKS)]
            lately = cpu_s_by_kind(run.pid, ranks)
            last = [await run.event() for _ in range(RANKS)]
            after = cpu_s_by_kind(run.pid, ranks)
            chores = [await run.event() for _ in range(train.CHORE_STEPS)]
    if {event["pid"] for event in last} != ranks:
        raise Broken("the ranks were restarted")
    lasted_s, forward_s, waited_s = (
        (sum(event[name] for event in last) - sum(event[name] for event in first)) / RANKS
        for name in ("at_s", "forward_s", "waited_s")
    )
    late_s = sum(after.values()) - sum(lately.values())
    return Measured(
        step_s=lasted_s / steps,
        step_in_forwards=lasted_s / forward_s,
        waiting_percent=100 * waited_s / lasted_s,
        cpu_percent={kind: 100 * (after[kind] - before[kind]) / lasted_s for kind in KINDS},
        late_cpu_percent=100 * late_s / (last[-1]["at_s"] - late[-1]["at_s"]),
        chores={name: _least(chores, name) / _least(chores, "arithmetic_s") for name in CHORES},
    )


def _least(events: Sequence[torchrun.Event], name: str) -> float:
    return min(float(event[name]) for event in events)  # other work only ever slows one down


def cpu_s_by_kind(launcher: int, ranks: Collection[int]) -> dict[str, float]:
    """Return the CPU time of a launcher and all below it but the ranks. A reaped process counts for its parent."""
    used = dict.fromkeys(KINDS, 0.0)
    depths: dict[int, int] = {}
    for pid in (launcher, *descendants_of(launcher, ranks)):
        with contextlib.suppress(Broken, OSError):  # it has ended
            depths[pid] = min(depths.get(parent_of(pid), -1) + 1, len(KIND_AT_DEPTH) - 1)
            used[KIND_AT_DEPTH[depths[pid]]] += exact_cpu_s(pid) + reaped_cpu_s(pid)
    return used
