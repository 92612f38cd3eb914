"""Spikes among workers that step by themselves. What they share with all strategies is in ``health/divergence``."""

import pytest
from msgspec.structs import replace

from distroml.model import levels
from distroml.model.jobs.health import Remedy
from distroml.spec.strategies import DECOUPLED
from tests.runtime.training.health.divergence import spiking
from tests.runtime.training.health.divergence.jobs import ADAPTERS, result_of, spoiled
from tests.runtime.training.strategies.faults import Fault, disturbed, found
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed

BOTH = ["local_sgd", "parameter_server"]
LONGER = {"steps": 32, "checkpointing": {"enabled": False}}


@pytest.mark.parametrize("strategy", DECOUPLED)
@pytest.mark.parametrize(("name", "value"), [("on_divergence", "skip"), ("skip_steps", [3])])
def test_spike_options_of_asynchronous_strategies_need_level_16(strategy, name, value):
    spec = job(strategy, health={name: value})
    assert (levels.beyond(15, spec), levels.beyond(16, spec)) == (f"health.{name}", None)


@pytest.mark.slow
def test_servers_without_staleness_skip_as_data_parallel_does(agent):
    def spec(strategy, nan, **health):
        fields = {"hyperparameters": {"batch_size": spiking.BATCH}, "params": {"nan": nan}}
        return job(strategy, 2, entrypoint=f"{ADAPTERS}:Indexed", health=health, **fields)

    finding = spec("parameter_server", "1 5 6 12", on_divergence="skip")
    plain = play(agent, spec("data_parallel", "", skip_steps=[1, 5, 6, 12]))
    assert result_of(play(agent, finding, Kill(0, step=4, exchange=2))) == result_of(plain)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", BOTH)
def test_a_host_that_errs_once_costs_no_batch(agent, tmp_path, strategy):
    spec = spoiled("", strategy, workers=3, fields=LONGER, on_divergence="skip")
    params = {"at": 26, "by": "1000", "mark": str(tmp_path / "struck")}
    played = play(agent, replace(spec, entrypoint=f"{ADAPTERS}:Erring", params=params))
    assert found(played) == [("miscalculation", 26, [1])]
    assert result_of(played) == result_of(undisturbed(agent, spec))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", BOTH)
def test_steps_that_are_computed_again_are_audited_again(agent, strategy):
    health = {"on_divergence": "skip", "audit_every_n_steps": 1}
    spec = spoiled("27:1e4", strategy, workers=3, fields=LONGER, **health)
    played = disturbed(agent, spec, Fault("flip", 1, [28], after_skip=True)).played
    assert ("miscalculation", 28, [1]) in found(played)
    assert result_of(played) == result_of(undisturbed(agent, spec))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", BOTH)
@pytest.mark.parametrize("adapter", ["Streamed", "Loaded", "Rooted"])
def test_other_sources_and_steps_leave_no_trace_of_a_spike(agent, adapter, strategy):
    def own(nan, **health):
        knobs = {"sync_every_n_steps": 4} if strategy == "local_sgd" else {"max_staleness": 2}
        return job(
            strategy,
            2,
            entrypoint=f"{ADAPTERS}:{adapter}",
            distributed=knobs,
            hyperparameters={"batch_size": spiking.BATCH},
            params={"nan": nan},
            health=health,
        )

    played = play(agent, own("3 6 7 12", on_divergence="skip"))
    assert result_of(played) == result_of(play(agent, own("", skip_steps=[3, 6, 7, 12])))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", BOTH)
def test_spikes_within_one_round_count_towards_the_limit(agent, strategy):
    spec = spoiled("5-8:nan", strategy, workers=2, on_divergence="skip", max_skips=2)
    ranks = agent.form(
        replace(spec, checkpointing=replace(spec.checkpointing, enabled=False)),
        agent.new_run(),
        [None] * 2,
        1,
    )
    agent.pump(lambda: all(one.parked for one in ranks), "the ranks to give up")
    told = [(one.step, one.remedy) for one in ranks[0].anomalies]
    assert told == [(5, Remedy.NONE), (6, Remedy.NONE), (7, Remedy.STOP)]
    agent.kill(*ranks)
