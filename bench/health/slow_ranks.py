"""Measures the response to one of four ranks becoming three times slower, because of its host or its data."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from typing import Any, NamedTuple

from bench import ours
from bench.health.workload import Scale, job_of, nodes_at
from bench.parts import Bench
from bench.processes import Broken, within
from bench.strategies.workload import completed
from bench.table import Aim, Row, alone
from distroml.client import AsyncClient

WORKERS, FACTOR = 4, 3
ONSET, STEPS = 10, 80
SPEED, OVER_STEPS = 0.9, 10
"""The recovery criterion: this fraction of the undisturbed speed, over this many consecutive steps."""
SLOW_NODE, HEAVY_SHARD = "c", 2


class Trained(NamedTuple):
    """A job that has completed."""

    job: dict[str, Any]
    incidents: list[dict[str, Any]]
    ended_at: list[float]
    """The completion time of each step."""

    @property
    def kinds(self) -> list[str]:
        return [incident["cause"]["kind"] for incident in self.incidents]


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Measure how soon a job recovers from a slow host. Each round gets new nodes, so none is known to be slow."""
    rows = []
    for step_s in bench.scale.slow_steps_s:
        step_counts = []
        for number in range(bench.scale.rounds):
            bench.say(f"a slow host, steps of {step_s:g} s, round {number + 1}")
            async with nodes_at(bench.directory / f"slow-{step_s}-{number}", WORKERS + 1) as client:
                reference = await _train(client, step_s)
                slow = await _train(client, step_s, slow_node=SLOW_NODE)
            _expect(slow, reference, "slow_host", generations=2)
            step_counts.append(steps_until_back(slow.ended_at, reference.ended_at))
        rows.append(
            alone(
                f"1 of {WORKERS} ranks {FACTOR} times slower, steps of {1000 * step_s:g} ms: until {SPEED:.0%} of the speed",
                step_counts,
                unit="steps",
                aim=Aim("ours", "<=", 30),
                note=f"at most {max(step_counts)}, with the calm digest; {slow.incidents[0]['reason']}",
            )
        )
    return rows + await _without_a_move(bench, bench.scale.slow_steps_s[0])


def steps_until_back(ended_at: Sequence[float], calm_ended_at: Sequence[float]) -> int:
    """Return the number of steps from the onset until the speed recovered, or all remaining steps if it never did."""
    calm_s = (calm_ended_at[-1] - calm_ended_at[ONSET - 1]) / (STEPS - ONSET)
    for done in range(ONSET, STEPS - OVER_STEPS + 1):
        if SPEED * (ended_at[done + OVER_STEPS - 1] - ended_at[done - 1]) <= OVER_STEPS * calm_s:
            return done - ONSET
    return STEPS - ONSET


async def _without_a_move(bench: Bench[Scale], step_s: float) -> list[Row]:
    bench.say("heavy data, and a slow host without a free slot")
    async with nodes_at(bench.directory / "heavy", WORKERS + 1) as client:
        reference = await _train(client, 0.0)
        heavy = await _train(client, step_s, heavy_shard=HEAVY_SHARD)
    async with nodes_at(bench.directory / "full", WORKERS) as client:
        stuck = await _train(client, step_s, slow_node=SLOW_NODE)
    _expect(heavy, reference, "heavy_data", generations=1)
    _expect(stuck, reference, "slow_host", generations=1)
    if "add a node" not in stuck.incidents[0]["reason"]:
        raise Broken(f"the incident does not say what to do: {stuck.incidents[0]['reason']}")
    return [
        alone(
            f"{name}: ranks moved",
            [run.job["generation"] - 1],
            unit="1",
            aim=Aim("ours", "<=", 0),
            note=run.incidents[0]["reason"],
        )
        for name, run in (("heavy data", heavy), ("a slow host, no free slot", stuck))
    ]


async def _train(client: AsyncClient, step_s: float, **hit: str | int) -> Trained:
    options = {"step_s": step_s, "onset": ONSET, "factor": FACTOR, **hit}
    spec = job_of(
        WORKERS, STEPS, entrypoint="bench.health.sleeping:Sleeping", model_options=options
    )
    job = await completed(client, spec)
    async with (
        within(ours.END_TIMEOUT_S, f"the recorded steps of job {job['job_id']}"),
        aclosing(ours.steps(client, job["job_id"])) as events,
    ):
        ended_at = {event["step"]: ours.seconds_of(event["at"]) async for event in events}
    incidents = (await client.incidents(job["job_id"]))["incidents"]
    return Trained(job, list(map(dict, incidents)), [ended_at[step + 1] for step in range(STEPS)])


def _expect(run: Trained, reference: Trained, kind: str, *, generations: int) -> None:
    if reference.kinds or run.kinds != [kind] or run.job["generation"] != generations:
        reasons = [incident["reason"] for incident in reference.incidents + run.incidents]
        raise Broken(
            f"expected one {kind} and {generations} generations, but there were {run.job['generation']}: {reasons}"
        )
    if run.job["result"]["state_digest"] != reference.job["result"]["state_digest"]:
        raise Broken(f"the run with {kind} did not end with the calm digest")
