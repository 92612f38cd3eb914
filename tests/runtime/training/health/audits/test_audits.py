"""Real workers whose hosts err, or whose code looks as if they did."""

import pytest

from distroml.model.jobs.health import Remedy, RunHealth
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.audits.sampling import next_audited
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed

ADAPTERS = "tests.runtime.training.health.audits.erring"
STRATEGIES = ["data_parallel", "zero", "fsdp", "hsdp"]
ALL = {"audit_every_n_steps": 1}
OFF = {"audit_every_n_steps": 0, "repeat_not_finite": False}


def erring(
    adapter="Plain", faults="", health=None, *, strategy="data_parallel", workers=3, **fields
):
    return job(
        strategy,
        4 if strategy == "hsdp" else workers,
        entrypoint=f"{ADAPTERS}:{adapter}",
        params={"faults": faults},
        health=health or {},
        **{"steps": 8} | fields,
    )


def calm(agent, adapter="Plain", **fields):
    return undisturbed(agent, erring(adapter, "", OFF, **fields)).digest


def found(played):
    """The same on all ranks."""
    assert all(one.anomalies == played.ranks[0].anomalies for one in played.ranks)
    return [summary(one) for one in played.ranks[0].anomalies]


def summary(anomaly):
    ranks = [one.rank for one in anomaly.suspects]
    return anomaly.kind, anomaly.step, ranks, anomaly.is_faulty, anomaly.remedy


def marked(kind, step, rank):
    return FailureKind(kind), step, [rank], False, Remedy.NONE


def first_anomaly(agent, spec, nodes):
    """Run a job and return its first anomaly, even if that anomaly ends the run."""
    ranks = agent.form(spec, agent.new_run(), [None] * len(nodes), 1, nodes=nodes)
    try:
        agent.pump(
            lambda: all(one.anomalies or one.exit_status is not None for one in ranks), "an anomaly"
        )
        assert ranks[0].anomalies, agent.log(ranks[0])
        return ranks[0].anomalies[0]
    finally:
        for one in ranks:
            agent.kill_if_alive(one)


# --- steps that are not finite -------------------------------------------------------------------------------------


@pytest.mark.integration("zero")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_nan_in_a_loss_or_behind_a_finite_one_costs_a_mark_and_no_bit(agent, strategy):
    played = play(agent, erring("Plain", "nan 1 3 1;gradient 2 6 1", strategy=strategy))
    assert played.digest == calm(agent, strategy=strategy)
    assert found(played) == [marked("not_finite", 3, 1), marked("not_finite", 6, 2)]
    assert played.outcome.not_finite_step is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"workers": 1},
        {"workers": 1, "strategy": "zero"},
        {"hyperparameters": {"accumulate": 2}},
        {"distributed": {"reduction": "fast"}},
        {"compression": {"method": "bf16"}},
        {"compression": {"method": "topk"}},
        {"precision": "bf16"},
    ],
    ids=str,
)
def test_gradients_that_are_not_finite_are_found_however_they_are_summed(agent, fields):
    played = play(agent, erring("OwnStep", "gradient 0 3 1", **fields))
    assert played.digest == calm(agent, "OwnStep", **fields)
    assert found(played) == [marked("not_finite", 3, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "workers"), [("data_parallel", 1), ("data_parallel", 2), ("zero", 2), ("fsdp", 2)]
)
@pytest.mark.parametrize("is_exact", [True, False])
def test_non_finite_gradients_are_found_on_gpus(gpu_agent, strategy, workers, is_exact):
    resources = {"gpus_per_worker": 1, "deterministic_kernels": is_exact}
    fields = {"strategy": strategy, "workers": workers, "resources": resources}
    played = play(gpu_agent, erring("Plain", "gradient 0 3 1", **fields))
    assert played.digest == calm(gpu_agent, **fields)
    assert found(played) == [marked("not_finite", 3, 0)]


@pytest.mark.slow
def test_a_rank_with_several_shards_tells_which_was_not_finite(agent):
    spec = erring("Plain", "gradient 0 3 2", resources={"min_workers": 2})
    played = play(agent, spec, nodes="ab")
    assert played.digest == calm(agent)
    assert found(played) == [marked("not_finite", 3, 0)]


@pytest.mark.slow
def test_the_option_leaves_nan_where_it_falls(agent):
    played = play(agent, erring("Plain", "nan 1 3 1", {"repeat_not_finite": False}))
    assert (played.outcome.not_finite_step, found(played)) == (3, [])


@pytest.mark.slow
def test_a_host_that_gives_nan_again_is_faulty(agent):
    played = play(agent, erring("Plain", "nan 1 3 1,3"))
    assert played.digest == calm(agent)
    assert found(played) == [(FailureKind.NOT_FINITE, 3, [1], True, Remedy.MOVE)]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["abc", "aba"])
def test_a_host_that_gives_nothing_else_has_to_leave_before_the_update(agent, nodes):
    anomaly = first_anomaly(agent, erring("Plain", "nan 1 3 *"), nodes)
    assert summary(anomaly) == (FailureKind.NOT_FINITE, 3, [1], True, Remedy.ROLL_BACK)


@pytest.mark.slow
def test_nan_of_the_data_stays_and_only_its_first_step_is_computed_again(agent):
    played = play(agent, erring("NanInData"))
    assert played.digest == calm(agent, "NanInData")
    assert (played.outcome.not_finite_step, found(played)) == (5, [])
    passes = played.ranks[0].series("passes")
    assert [passes[step] for step in range(4, 9)] == pytest.approx([1, 3, 1, 1, 1])


@pytest.mark.slow
def test_nan_that_follows_dist_rank_blames_no_host(agent):
    played = play(agent, erring("NanByRank"))
    assert (played.outcome.not_finite_step, found(played)) == (5, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "fields"),
    [
        ("Scaled", {}),
        ("Overflowing", {"precision": "fp16"}),
        ("Overflowing", {"precision": "fp16", "strategy": "fsdp"}),
    ],
    ids=str,
)
def test_an_overflow_lowers_the_loss_scale_as_ever_and_a_fault_does_not(agent, adapter, fields):
    fields = fields | {"steps": 16}
    plain = undisturbed(agent, erring(adapter, "", OFF, **fields))
    scales = plain.ranks[0].series("scale")
    sound = next((step for step in range(2, 17) if scales and scales[step - 1] < scales[step]), 16)
    played = play(agent, erring(adapter, f"gradient 1 {sound} 1", **fields))
    assert played.digest == plain.digest
    assert played.ranks[0].series("scale") == scales
    assert found(played) == [marked("not_finite", sound, 1)]


# --- audits --------------------------------------------------------------------------------------------------------


@pytest.mark.integration("data_parallel")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_an_audit_of_everything_catches_auditor_and_home_before_the_update(agent, strategy):
    played = play(
        agent, erring("Plain", "flip 0 2 1;flip 1 4 2;flip 1 7 2", ALL, strategy=strategy)
    )
    assert played.digest == calm(agent, strategy=strategy)
    again = FailureKind.MISCALCULATION, 7, [1], True, Remedy.MOVE
    assert found(played) == [marked("miscalculation", 2, 0), marked("miscalculation", 4, 1), again]


@pytest.mark.integration("flip 2 1 1")
@pytest.mark.parametrize("fault", ["flip 2 1 1", "flip 0 1 2", "flip 1 1 3", "nan 0 1 1"])
def test_each_pass_over_a_runs_first_step_is_compared(agent, fault):
    kind, rank, _, _ = fault.split()
    played = play(agent, erring("Plain", fault, ALL))
    assert played.digest == calm(agent)
    wanted = "not_finite" if kind == "nan" else "miscalculation"
    assert found(played) == [marked(wanted, 1, int(rank))]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["a", "aa", "ab", "aab", "aabb"])
def test_repetition_decides_without_a_third_node(agent, nodes):
    last = len(nodes) - 1
    played = play(agent, erring("Plain", f"flip {last} 4 2", ALL, workers=len(nodes)), nodes=nodes)
    assert played.digest == calm(agent, workers=len(nodes))
    assert found(played) == [marked("miscalculation", 4, last)]


@pytest.mark.slow
@pytest.mark.parametrize("call", [1, 2, 3, 4])
def test_each_part_of_an_accumulated_batch_is_audited(agent, call):
    fields = {"workers": 2, "hyperparameters": {"accumulate": 2}}
    played = play(agent, erring("Plain", f"flip 1 4 {call}", ALL, **fields))
    assert played.digest == calm(agent, **fields)
    assert found(played) == [marked("miscalculation", 4, 1)]


@pytest.mark.slow
def test_a_sampled_audit_asks_for_a_rollback(agent):
    spec = erring(health={"audit_every_n_steps": 4})
    step = next_audited(5, 4, spec.seed)
    anomaly = first_anomaly(
        agent, erring("Plain", f"flip 2 {step} 2", {"audit_every_n_steps": 4}), "abc"
    )
    assert summary(anomaly) == (FailureKind.MISCALCULATION, step, [2], True, Remedy.ROLL_BACK)
    assert anomaly.trusted_step == step - 1
    assert "rank 2 on node c" in anomaly.reason


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "nodes"), [("flip", "abc"), ("noise", "aba")])
def test_a_host_that_always_errs_is_outvoted(agent, kind, nodes):
    anomaly = first_anomaly(agent, erring("Plain", f"{kind} 1 3 *", ALL), nodes)
    assert summary(anomaly) == (FailureKind.MISCALCULATION, 3, [1], True, Remedy.ROLL_BACK)


@pytest.mark.slow
def test_a_spike_that_a_host_has_made_costs_no_batch(agent):
    played = play(agent, erring("Plain", "spike 1 38 1", {"on_divergence": "skip"}, steps=38))
    assert played.digest == calm(agent, steps=38)
    assert found(played) == [marked("miscalculation", 38, 1)]


@pytest.mark.slow
def test_on_a_faulty_host_everything_is_audited(agent, monkeypatch):
    expected = calm(agent, "OwnStep")
    monkeypatch.setattr(agent, "health", RunHealth(audits_all=True))
    played = play(agent, erring("OwnStep", "flip 1 3,6 2"))
    assert played.digest == expected
    assert [(step, remedy) for _, step, _, _, remedy in found(played)] == [
        (3, Remedy.NONE),
        (6, Remedy.NONE),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "nodes", "why"),
    [
        ("ByRank", "abc", "depends on the rank"),
        ("ByRank", "aab", "depends on the rank"),
        ("ByRank", "aba", "no third node decides"),
        ("Unseeded", "abc", "not reproducible"),
        ("Unseeded", "a", "not reproducible"),
    ],
)
def test_code_that_differs_by_itself_ends_audits_once_and_blames_no_host(
    agent, adapter, nodes, why
):
    spec = erring(adapter, "", ALL, workers=len(nodes))
    played = play(agent, spec, *[Kill(1, step=6)] * (len(nodes) > 1), nodes=nodes)
    log = agent.log(played.ranks[0])
    assert (found(played), log.count("recomputation checks end for this run")) == ([], 1)
    assert why in log
    assert adapter == "Unseeded" or played.digest == calm(agent, adapter)


# --- traces --------------------------------------------------------------------------------------------------------

TRACES = {
    "ChangesBatches": 2,
    "AnnotatesBatches": 2,
    "LargeBatches": 2,
    "KeepsValues": 2,
    "CarriesOver": 1,
    "SchedulesFirst": 1,
    "Unfreezes": 2,
    "Adversarial": 2,
    "WithoutBackward": 2,
    "Gathers": 2,
    "StopsEarly": 2,
    "Rebuilds": 2,
}


@pytest.mark.integration("ChangesBatches")
@pytest.mark.parametrize("adapter", TRACES)
def test_audits_leave_no_trace(agent, adapter):
    played = play(agent, erring(adapter, "", ALL, workers=TRACES[adapter]))
    assert played.digest == calm(agent, adapter, workers=TRACES[adapter])
    assert found(played) == []
    assert "recomputation checks end" not in agent.log(played.ranks[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "adapter", sorted(TRACES.keys() - {"WithoutBackward", "Rebuilds", "CarriesOver"})
)
def test_a_step_that_is_repeated_unexpectedly_leaves_no_trace(agent, adapter):
    played = play(agent, erring(adapter, "gradient 0 5 1", workers=TRACES[adapter]))
    assert played.digest == calm(agent, adapter, workers=TRACES[adapter])
    assert found(played) == [marked("not_finite", 5, 0)]


@pytest.mark.slow
def test_a_later_backward_pass_is_audited_too(agent):
    played = play(agent, erring("Adversarial", "flip 1 4 2", ALL, workers=2))
    assert played.digest == calm(agent, "Adversarial", workers=2)
    assert found(played) == [marked("miscalculation", 4, 1)]


@pytest.mark.slow
def test_an_audit_does_not_see_the_trial_of_another_check(agent):
    played = play(agent, erring("Tried", "", ALL))
    assert (played.digest, found(played)) == (calm(agent), [])


@pytest.mark.slow
def test_each_dropped_pass_is_a_sign_of_life(agent):
    slow = play(agent, erring("Plain", "", ALL))
    assert slow.ranks[0].signs_of_life >= 7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "exchange"),
    [
        (strategy, exchange)
        for strategy, exchanges in {"data_parallel": 7, "zero": 14, "fsdp": 30}.items()
        for exchange in range(1, exchanges + 1)
    ],
)
def test_a_kill_in_any_exchange_of_an_audit_changes_no_bit(agent, strategy, exchange):
    spec = erring("ThroughGloo", "", ALL, strategy=strategy, workers=2)
    played = play(agent, spec, Kill(1, step=3, exchange=exchange))
    assert played.digest == calm(agent, strategy=strategy, workers=2)
    assert played.ranks[0].anomalies == []
