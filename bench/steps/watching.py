"""The cost of watching a script under ``distroml-run``, beside torchrun.

Step times on a shared machine cannot resolve 1 %, so this counts CPU time: that of the hooks in the training thread,
which delays each step, and that of all other processes, which needs a core that the ranks do not use.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench import torchrun
from bench.parts import Bench
from bench.processes import Broken, descendants, exact_cpu_s, within
from bench.steps.watched_script import STEP_S
from bench.table import Aim, Row, alone, compare
from distroml.runtime.script.inside.injected.evidence.watching.weights import SHARE

OURS, PEER = "distroml.launcher", "torch.distributed.run"
START_TIMEOUT_S, SETTLE_S, WINDOW_S = 120.0, 2.0, 10.0


class Cost(NamedTuple):
    """The CPU time that one run has used."""

    step_us: float
    """The training thread's, per step."""
    supervision_percent: float
    """That of the launcher and its helpers, as a share of one core."""


async def watching(bench: Bench[int]) -> list[Row]:
    """Measure the CPU time of a rank's hooks and of the processes that supervise it."""
    costs: dict[str, list[Cost]] = {OURS: [], PEER: []}
    for number in range(bench.scale):
        for side in (PEER, OURS) if number % 2 else (OURS, PEER):
            place = bench.directory / f"{side}-{number}"
            place.mkdir(parents=True)
            costs[side].append(await _cost(side, place))
            bench.say(f"round {number + 1}, {side}: {costs[side][-1]}")
    own, peer = costs.values()
    hooks_us = min(cost.step_us for cost in own) - min(cost.step_us for cost in peer)
    return [
        compare(
            "training thread's CPU time for a tiny step",
            "µs",
            "lower",
            ours=[cost.step_us for cost in own],
            peer_name="torchrun",
            peer=[cost.step_us for cost in peer],
        ),
        alone(
            f"watching, as a share of a step of {STEP_S:g} s",
            [100 * (hooks_us / 1e6 / STEP_S + SHARE)],
            unit="%",
            aim=Aim("ours", "<", 1),
            note=f"{hooks_us:.0f} µs of hooks, and the {SHARE:.1%} allowed for looks at the weights",
        ),
        compare(
            "CPU time of all other processes, as a share of one core",
            "%",
            "lower",
            ours=[cost.supervision_percent for cost in own],
            peer_name="torchrun",
            peer=[cost.supervision_percent for cost in peer],
        ),
    ]


async def _cost(launcher: str, place: Path) -> Cost:
    options = ("--standalone", "--nproc-per-node", "1", *["--no-standby"] * (launcher == OURS))
    script = ("bench.steps.watched_script",)
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        environ = {"TMPDIR": temporary, "XDG_STATE_HOME": temporary}
        launched = torchrun.launched(options, script, place, environ, launcher, polls_fast=False)
        async with launched as run:
            async with within(START_TIMEOUT_S, "the script's fast steps"):
                event = await run.event()
            await asyncio.sleep(SETTLE_S)
            others = {run.pid, *descendants(run.pid)} - {event["pid"]}
            before, began_s = _cpu_s(others), time.monotonic()
            await asyncio.sleep(WINDOW_S)
            after, lasted_s = _cpu_s(others), time.monotonic() - began_s
    used_s = sum(cpu_s - before[pid] for pid, cpu_s in after.items())
    return Cost(1e6 * event["step_cpu_s"], 100 * used_s / lasted_s)


def _cpu_s(pids: set[int]) -> dict[int, float]:
    used = {}
    for pid in pids:
        with contextlib.suppress(Broken, OSError):  # it has ended
            used[pid] = exact_cpu_s(pid)
    return used
