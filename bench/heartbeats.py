"""Benchmark of heartbeats from 1,000 simulated workers on 125 agents: the cost per report and the maximum rate.

The leader is a real node in its own process (``leader_process``). The agents are learners in two other processes, with
real peer links on loopback (``agents_process``). They acknowledge the log without storing it, and send no metrics. The
cluster has no key and no TLS.

"Handling" covers everything that the node does with a report: decoding, observations, forwarding to other learners,
rendezvous keys and waking the coordinator. It excludes kernel time, framing, and the coordinator's turn, which has its
own row.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.control_plane import SLOTS, ControlPlane, control_plane
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken
from bench.table import RUST_PEER, Aim, Row, compare, percentile

RUST_RATE = 11_500.0
"""The Rust baseline's worker heartbeats per second, measured on a different machine."""
INTERVAL_S = 0.2
HELD = 0.95
"""The fraction of reports that must be handled in a window. The two sides' windows are slightly offset."""
MAX_DELAY_S = 0.25
"""The median report delay above which a rate counts as building a backlog."""
TRIES = 3
DECODES = 2000
FULL_SPEED = 0.95
"""The fraction of the target rate that the agents must reach for a window to count."""


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    workers: int
    windows: int
    window_s: float
    searches: int
    rates: tuple[int, ...]
    """Worker-heartbeats per second, ascending."""


FULL = Scale(
    workers=1000,
    windows=5,
    window_s=6.0,
    searches=3,
    rates=(5_000, 11_500, 20_000, 30_000, 40_000, 50_000, 60_000, 80_000, 100_000),
)
QUICK = Scale(workers=200, windows=2, window_s=2.0, searches=1, rates=(2_000, 11_500, 30_000))


class Window(Struct, frozen=True, kw_only=True):
    """The measurements of one period of reports at a fixed rate."""

    sent_per_s: float
    """The reports per second, as counted by the agents."""
    handled: float
    """The fraction of the sent reports that the leader handled."""
    dropped: int
    leader: dict[str, Any]
    """The raw measurements from ``leader_process``."""
    agents_cpu: float
    """The number of cores that all agents used together."""

    @property
    def leader_cpu(self) -> float:
        """The number of cores that the leader used."""
        return float(self.leader["cpu_s"] / self.leader["wall_s"])

    def ms(self, what: str, part: float) -> float:
        """Return a percentile of one of the leader's timings, in milliseconds."""
        return 1000 * percentile(self.leader[what], part)


async def steady(bench: Bench[Scale]) -> list[Row]:
    """Measure report handling while each agent reports every 200 ms, as in production."""
    scale, windows, alone = bench.scale, [], []
    async with control_plane(bench.directory, scale.workers) as plane:
        for number in range(scale.windows):
            bench.say(f"steady: window {number + 1} of {scale.windows}")
            windows.append(await _window(plane, INTERVAL_S, scale.window_s))
            alone.append(await plane.leader.ask("decode_alone", times=DECODES))
    who = f"{scale.workers:,} workers, 5/s each"
    decode = "msgspec decode alone, same process"
    note = f"{windows[0].sent_per_s:.0f} reports/s of {SLOTS} workers; {windows[-1].leader['job']}"
    rows = [
        _row("handling p50", "ms", windows, "handling_s", 0.5, alone=(decode, alone, 0.5), note=note),
        _row("handling p99", "ms", windows, "handling_s", 0.99, aim=Aim("ours", "<", 1.2),
             alone=(decode, alone, 0.99)),
        _row("handling p99, CPU time", "ms", windows, "handling_cpu_s", 0.99,
             aim=Aim("ours", "<", 1.2)),
        _row("handling max", "ms", windows, "handling_s", 1.0),
        _row("sent to handled p50", "ms", windows, "delay_s", 0.5),
        _row("sent to handled p99", "ms", windows, "delay_s", 0.99),
        _row("event loop late p99", "ms", windows, "late_s", 0.99),
        _row("turn of the coordinator p99, CPU time", "ms", windows, "turns_cpu_s", 0.99),
    ]  # fmt: skip
    cpu = [window.leader_cpu for window in windows]
    rows.append(compare(f"leader, {who}", "cores", "lower", ours=cpu, peer_name="", peer=[]))
    return rows


async def rate(bench: Bench[Scale]) -> list[Row]:
    """Find the highest heartbeat rate that the leader sustains."""
    scale = bench.scale
    held: list[float] = []
    per_cpu: list[float] = []
    why = ""
    async with control_plane(bench.directory, scale.workers) as plane:
        for number in range(scale.searches):
            best: Window | None = None
            for target in scale.rates:
                bench.say(f"rate: search {number + 1} of {scale.searches}, {target:,}/s")
                window, why = await _tried(plane, scale, target)
                if why:
                    break
                best = window
            if best is None:
                raise Broken(f"not even {scale.rates[0]:,} worker-heartbeats/s were held: {why}")
            handled = best.sent_per_s * best.handled * SLOTS
            held.append(handled)
            per_cpu.append(handled / best.leader_cpu)
    where = "leader and agents share this machine's cores"
    return [
        compare("worker-heartbeats held", "1/s", "higher", ours=held, peer_name=RUST_PEER,
                peer=[RUST_RATE] * len(held), aim=Aim("ours", ">=", 50_000),
                note=f"{where}; the last search ended because {why or 'there was no higher rate'}"),
        compare("worker-heartbeats per second of leader's processor", "1/s", "higher", ours=per_cpu,
                peer_name=RUST_PEER, peer=[RUST_RATE] * len(held), note="at the highest rate held"),
    ]  # fmt: skip


async def _tried(plane: ControlPlane, scale: Scale, target: int) -> tuple[Window, str]:
    """Try a rate up to ``TRIES`` times, to tolerate unrelated load. Return the last window and why it failed, if so."""
    for _ in range(TRIES):
        window = await _window(plane, scale.workers / target, scale.window_s / 2)
        why = _not_held(window, target)
        if not why:
            break
        await _window(plane, INTERVAL_S, scale.window_s / 2)  # drain the backlog
    return window, why


def _not_held(window: Window, target: int) -> str:
    """Return why the target rate was not sustained, or an empty string if it was."""
    if window.sent_per_s * SLOTS < FULL_SPEED * target:
        return f"the agents sent {window.sent_per_s * SLOTS:,.0f} of {target:,}/s, with {window.agents_cpu:.2f} cores"
    if window.dropped:
        return f"{window.dropped} reports did not fit the links' queues"
    if window.handled < HELD:
        return f"the leader handled {window.handled:.0%} of {target:,}/s, with {window.leader_cpu:.2f} cores"
    waited_s = percentile(window.leader["delay_s"], 0.5)
    return f"half of the reports waited over {waited_s:.2f} s" if waited_s > MAX_DELAY_S else ""


async def _window(plane: ControlPlane, interval_s: float, window_s: float) -> Window:
    await plane.all_agents("report_every", interval_s=interval_s)
    await plane.leader.ask("forget")
    await asyncio.sleep(window_s)
    counts = await plane.all_agents("count")
    leader = await plane.leader.ask("read")
    sent_per_s = sum(count["sent"] / count["wall_s"] for count in counts)
    return Window(
        sent_per_s=sent_per_s,
        handled=len(leader["handling_s"]) / leader["wall_s"] / sent_per_s,
        dropped=int(sum(count["dropped"] for count in counts)),
        leader=leader,
        agents_cpu=sum(count["cpu_s"] / count["wall_s"] for count in counts),
    )


def _row(
    quantity: str,
    unit: str,
    windows: list[Window],
    what: str,
    part: float,
    *,
    aim: Aim | None = None,
    alone: tuple[str, list[list[float]], float] | None = None,
    note: str = "",
) -> Row:
    name, times, of = alone or ("", [], 0.0)
    return compare(
        quantity,
        unit,
        "lower",
        ours=[window.ms(what, part) for window in windows],
        peer_name=name,
        peer=[1000 * percentile(durations, of) for durations in times],
        aim=aim,
        note=note,
    )


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"steady": steady, "rate": rate}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "windows", "searches")
    return await run_parts(PARTS, only, scale, directory, say)
