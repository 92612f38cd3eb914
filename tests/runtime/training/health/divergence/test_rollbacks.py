"""A rank dies as a spike is found, and takes its report with it. The test is the log."""

import json

import pytest
from msgspec.structs import replace

from distroml.model.jobs.health import RunHealth
from tests.runtime.training.health.divergence.jobs import result_of, spoiled
from tests.runtime.training.strategies.harness import Played, undisturbed

pytestmark = pytest.mark.slow
UNSAVED = {"steps": 40, "checkpointing": {"enabled": False}}


@pytest.mark.parametrize("strategy", ["data_parallel", "zero"])
@pytest.mark.parametrize("exchange", [1, 2, 3, 5, 8, 13])
def test_a_rollback_that_is_cut_short_skips_the_same(agent, monkeypatch, strategy, exchange):
    def spec_of(**health):
        return spoiled("25:1e4", strategy, workers=3, fields=UNSAVED, **health)

    wanted = result_of(undisturbed(agent, spec_of(skip_steps=[[15, 35]])))
    spec = spec_of(on_divergence="rollback")
    wire = {"ranks": [1], "step": 24, "exchange": exchange}
    told = {"entrypoint": spec.entrypoint, "directory": "", "wires": {1: wire}}
    monkeypatch.setattr(agent, "env", {"TRIPWIRE": json.dumps(told)})
    monkeypatch.setattr(agent, "health", RunHealth())
    spec, run_id, ranks = replace(spec, entrypoint="tripwire:Adapter"), agent.new_run(), [None] * 3
    for generation in (1, 2, 3):
        ranks = agent.form(spec, run_id, ranks, generation)
        wait_until_left(agent, ranks, generation)
        if ranks[0].outcome is not None:
            break
        ranks = [one if one.exit_status is None else None for one in ranks]
        found = [each for one in filter(None, ranks) for each in one.anomalies]
        if found and not agent.health.skips:
            agent.health = RunHealth(
                valid_since=generation + 1, rollbacks=(found[0],), skips=found[0].skips
            )
    assert result_of(Played(ranks)) == wanted


def wait_until_left(agent, ranks, generation):
    def has_left(rank):
        return rank.exit_status is not None or generation in (one.generation for one in rank.parked)

    agent.pump(lambda: all(map(has_left, ranks)), f"the end of generation {generation}")
