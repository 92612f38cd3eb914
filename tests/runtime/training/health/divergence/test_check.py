"""Real workers that find spikes end as those that were given the list. No log hears of them here."""

from itertools import product
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.model.jobs.health import RunHealth
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from tests.runtime.training import frameworks
from tests.runtime.training.frameworks import extras
from tests.runtime.training.health.divergence import spiking
from tests.runtime.training.health.divergence.jobs import ADAPTERS, STRATEGIES, result_of, spoiled
from tests.runtime.training.strategies.harness import ALL, Kill, job, play, undisturbed
from tests.standin.counting import counted

SPOILED, SPIKES = "1:nan 25:1e4 26:inf 33:1e4", [1, 25, 26, 33]
LONGER = {"steps": 36, "checkpointing": {"every_n_steps": 10}}


def finding(strategy="data_parallel", **fields):
    return spoiled(SPOILED, strategy, fields=LONGER | fields, on_divergence="skip")


def given(agent, strategy="data_parallel", **fields):
    spec = spoiled(SPOILED, strategy, fields=LONGER | fields, skip_steps=SPIKES)
    return result_of(undisturbed(agent, spec))


def skips_of(rank):
    return {one.step for one in rank.anomalies if one.skips}


def own(adapter, nan, workers=2, **health):
    return job(
        workers=workers,
        entrypoint=f"{ADAPTERS}:{adapter}",
        hyperparameters={"batch_size": spiking.BATCH},
        params={"nan": nan},
        health=health,
    )


@pytest.mark.integration("data_parallel")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_skipping_gives_the_result_of_the_list(agent, strategy):
    played = play(agent, finding(strategy), Kill(1, step=25, exchange=2))
    assert result_of(played) == given(agent, strategy)
    assert played.outcome.not_finite_step is None
    assert "step 33: the loss is" in agent.log(played.ranks[0])
    # The new process has not seen step 1, and reports it from the state.
    assert skips_of(played.ranks[1]) == set(SPIKES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "strategy"),
    # Data parallel has fewer than 34 exchanges left.
    [
        *product([1, 2, 3, 5, 8, 13, 21], ["data_parallel", "fsdp", "diloco", "parameter_server"]),
        (34, "fsdp"),
    ],
)
def test_a_kill_in_any_exchange_around_spikes_changes_nothing(agent, strategy, exchange):
    played = play(agent, finding(strategy), Kill(0, step=24, exchange=exchange))
    assert result_of(played) == given(agent, strategy)


@pytest.mark.slow
def test_fewer_ranks_and_a_checkpoint_know_the_recent_losses(agent):
    elastic = {"resources": {"min_workers": 1}, "hyperparameters": {"accumulate": 2}}
    kills = Kill(ALL, step=24), Kill((0, 1, 2), step=26, replace=False)
    assert result_of(play(agent, finding(**elastic), *kills)) == given(agent, **elastic)


@pytest.mark.slow
def test_what_the_log_has_is_skipped_and_not_reported_again(agent, monkeypatch):
    monkeypatch.setattr(agent, "health", RunHealth(skips=((1, 1), (25, 26))))
    played = play(agent, finding())
    monkeypatch.undo()
    assert result_of(played) == given(agent)
    assert skips_of(played.ranks[0]) == {33}


@pytest.mark.slow
def test_a_job_without_the_option_saves_nothing_of_it(agent):
    def course_of(spec):
        values = read_checkpoint(agent.store, play(agent, spec).checkpoint)[1].values
        return values["distroml"]["course"].keys()

    plain = spoiled("", workers=1)
    watching = replace(plain, health=replace(plain.health, on_divergence="stop"))
    assert course_of(watching) - course_of(plain) == {"spikes"}
    assert "skips" not in course_of(plain)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "workers"),
    [("Streamed", 2), ("LoadedWithoutLength", 2), ("Rooted", 1), ("Rooted", 2), ("TwoUpdates", 2)],
)
def test_other_sources_and_steps_leave_no_trace_of_a_spike(agent, adapter, workers):
    found = play(agent, own(adapter, "3 6 7", workers, on_divergence="skip"))
    assert result_of(found) == result_of(
        play(agent, own(adapter, "", workers, skip_steps=[3, 6, 7]))
    )


@pytest.mark.slow
def test_gradients_that_overflow_under_a_loss_scale_are_no_spike(agent):
    fields = {"precision": "fp16", "hyperparameters": {"batch_size": 4}}
    played, plain = (
        play(agent, spoiled("2:3000", workers=1, fields=fields, **health))
        for health in ({"on_divergence": "skip"}, {})
    )
    values = read_checkpoint(agent.store, played.checkpoint)[1].values
    assert values["distroml"]["loss_scale"][0] < 2**16
    assert result_of(played) == result_of(plain)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "pipeline"])
def test_gpus_skip_the_same_and_wait_no_more_for_it(agent, gpu_agent, strategy):
    fields = {"resources": {"gpus_per_worker": 1}}
    played = play(gpu_agent, finding(strategy, **fields), Kill(1, step=25, exchange=2))
    assert result_of(played) == given(agent, strategy)
    fields |= {"steps": 5, "checkpointing": {"enabled": False}}
    plain, watching = (
        counted(gpu_agent, spoiled("", strategy, workers=2, fields=fields, **health)).most_waits
        for health in ({}, {"on_divergence": "skip"})
    )
    assert watching == plain


@pytest.mark.slow
@pytest.mark.timeout(extras.TIMEOUT_S)
@pytest.mark.parametrize(
    ("framework", "entrypoint"),
    [("jax", "jax_adapters:Noisy"), ("tensorflow", "keras_adapters:Noisy")],
)
def test_other_frameworks_leave_no_trace_of_a_spike(agent, framework, entrypoint):
    def outcome(**health):
        env = extras.with_extras(Path(frameworks.__file__).parent / framework)
        fields = {"framework": framework, "entrypoint": entrypoint, "env": env, "steps": 200}
        spec = job(workers=2, hyperparameters={"batch_size": 8}, health=health, **fields)
        ranks = agent.start(spec, run_id=agent.new_run())
        agent.wait_exit(ranks, extras.TIMEOUT_S)
        assert ranks[0].outcome is not None, agent.log(ranks[0])
        return ranks[0].outcome

    found = outcome(
        on_divergence="skip", spike_factor=1, spike_min_rise=0, spike_window=20, max_skips=200
    )
    listed = outcome(skip_steps=found.skipped_steps)
    assert found.skipped_steps
    assert (found.state_digest, found.sample_digest) == (listed.state_digest, listed.sample_digest)


@pytest.mark.slow
@pytest.mark.parametrize(("by", "kind"), [("1000", "miscalculation"), ("nan", "not_finite")])
def test_a_host_that_errs_right_after_a_bad_batch_costs_no_batch(agent, tmp_path, by, kind):
    params = {"spoiled": "25:nan", "at": 26, "by": by, "mark": str(tmp_path / "struck")}

    def erring(**health):
        spec = spoiled("", workers=3, fields={"steps": 28}, **health)
        return play(agent, replace(spec, entrypoint=f"{ADAPTERS}:Erring", params=params))

    played = erring(on_divergence="skip")
    assert result_of(played) == result_of(erring(skip_steps=[25]))
    found = [
        (one.step, one.kind, [s.rank for s in one.suspects]) for one in played.ranks[0].anomalies
    ]
    assert found == [(25, "spike", []), (26, kind, [1])]
