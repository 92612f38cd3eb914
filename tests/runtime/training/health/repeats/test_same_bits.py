"""Real workers end with the same bits whether the default checks are on or off."""

import pytest

from distroml.model.jobs.health import Remedy, RunHealth
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.audits.sampling import next_audited
from tests.runtime.training.health.audits.test_audits import first_anomaly
from tests.runtime.training.health.repeats.stateful import EVERY_N_STEPS
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed

pytestmark = pytest.mark.slow

OFF = {
    "audit_every_n_steps": 0,
    "repeat_not_finite": False,
    "compare_every_n_steps": 0,
    "slow_ranks": "off",
}
AUDITED = next_audited(9, EVERY_N_STEPS, job().seed)


def stateful(adapter, strategy="data_parallel", workers=2, **fields):
    return job(strategy, workers, entrypoint=f"{__package__}.stateful:{adapter}", **fields)


def log_of_unharmed(agent, adapter, health=None, **fields):
    played = play(agent, stateful(adapter, health={"slow_ranks": "off"} | (health or {}), **fields))
    assert played.digest == undisturbed(agent, stateful(adapter, health=OFF, **fields)).digest
    assert [one.anomalies for one in played.ranks] == [[]] * len(played.ranks)
    return agent.log(played.ranks[0])


REASONS = {
    "Iterates": "Iterates.shifts",
    "BeginsLate": "_counted.passes",
    "CountsInAFile": "read and change the file",
    "DecaysFrozenWeights": "change weights before dist.backward",
}


@pytest.mark.integration("BeginsLate")
@pytest.mark.parametrize("adapter", REASONS)
def test_a_pass_with_side_effects_is_not_repeated(agent, adapter, tmp_path):
    log = log_of_unharmed(agent, adapter, params={"begin": AUDITED, "folder": str(tmp_path)})
    (line,) = (one for one in log.splitlines() if "are not computed again" in one)
    assert REASONS[adapter] in line
    assert "set health.audit_every_n_steps: 100" in line


@pytest.mark.parametrize("strategy", ["zero", "fsdp", "local_sgd", "parameter_server"])
def test_each_strategy_tells_side_effects_from_its_own_work(agent, strategy):
    assert "Iterates.shifts" in log_of_unharmed(agent, "Iterates", strategy=strategy)
    assert ", because" not in log_of_unharmed(agent, "Stateless", strategy=strategy)


AT_HOME = {
    "KnowsItsShard": "raised KeyError",
    "RemembersStrangers": "_counted.passes",
    "HoldsItsOwnData": "hold different data",
}


@pytest.mark.integration("KnowsItsShard")
@pytest.mark.parametrize("adapter", AT_HOME)
def test_shards_stay_with_a_worker_that_is_unlike_the_others(agent, adapter):
    log = log_of_unharmed(agent, adapter)
    (line,) = (one for one in log.splitlines() if "no shard on another worker" in one)
    assert AT_HOME[adapter] in line
    assert "recomputation checks end" not in log


@pytest.mark.parametrize(
    ("adapter", "mode", "variable"),
    [
        ("OnASlowHost", None, ""),
        ("RemembersAfterUpdates", None, "usual_loss"),
        ("CountsSamples", None, "reads"),
        ("CountsSamples", "move", ""),
    ],
)
def test_a_rank_with_state_of_its_own_moves_only_on_request(agent, adapter, mode, variable):
    fields = {"steps": 20, "checkpointing": {"enabled": False}, "health": {"slow_ranks": mode}}
    first = play(agent, stateful(adapter, **fields)).ranks[0]
    assert [one.remedy for one in first.anomalies] == [Remedy.NONE if variable else Remedy.MOVE]
    lines = [one for one in agent.log(first).splitlines() if "set health.slow_ranks: move" in one]
    assert [variable in one for one in lines] == [True] * bool(variable)


def test_a_rank_with_two_shards_counts_an_audited_step_once(agent):
    on, off = (stateful("Counts", resources={"min_workers": 1}, health=one) for one in ({}, OFF))
    shrunk = play(agent, on, Kill(1, step=4, replace=False))
    assert shrunk.digest == undisturbed(agent, off).digest


def test_audits_leave_the_order_of_a_shuffling_loader_alone(agent):
    assert ", because" not in log_of_unharmed(agent, "Shuffles")


@pytest.mark.parametrize("health", [{}, {"audit_every_n_steps": 1}], ids=str)
def test_shards_that_continue_from_each_other_keep_their_order(agent, health):
    fields = {"resources": {"min_workers": 1}}
    on, off = (
        play(agent, stateful("ReplacesFrozenWeights", health=one, **fields), nodes="a")
        for one in (health, OFF)
    )
    assert (on.digest, on.ranks[0].anomalies) == (off.digest, [])
    assert "recomputation checks end" not in agent.log(on.ranks[0])


def test_a_pipeline_has_no_side_effects_of_its_own(agent):
    assert ", because" not in log_of_unharmed(agent, "Stateless", strategy="pipeline")


def test_a_hook_of_a_withdrawn_pass_is_removed(agent):
    played = play(agent, stateful("HooksEachPass", params={"errs": True}))
    assert played.digest == undisturbed(agent, stateful("HooksEachPass", health=OFF)).digest


def test_a_default_audit_still_finds_an_error_in_a_stateless_adapter(agent):
    found = first_anomaly(agent, stateful("Errs", workers=3, health={"slow_ranks": "off"}), "abc")
    assert (found.kind, [one.rank for one in found.suspects]) == (FailureKind.MISCALCULATION, [1])


@pytest.mark.parametrize("health", [{}, {"on_divergence": "skip"}], ids=str)
@pytest.mark.parametrize("adapter", ["Overflows", "OverflowsWithTorch", "OverflowsByHand"])
def test_an_overflow_is_neither_repeated_nor_a_spike(agent, adapter, health):
    precision = "fp16" if adapter == "Overflows" else "fp32"
    assert "computed again" not in log_of_unharmed(agent, adapter, health, precision=precision)


@pytest.mark.parametrize(
    ("adapter", "strategy", "check"),
    [
        ("KnowsItsShard", "fsdp", "audits"),
        ("BreaksAudits", "data_parallel", "audits"),
        ("BreaksAudits", "zero", "audits"),
        ("BreaksAudits", "local_sgd", "audits"),
        ("BreaksComparisons", "data_parallel", "comparisons"),
    ],
)
def test_the_same_processes_go_on_without_a_check_that_has_failed(
    agent, monkeypatch, adapter, strategy, check
):
    expected = undisturbed(agent, stateful(adapter, strategy, health=OFF)).digest
    spec, run = stateful(adapter, strategy, health={"slow_ranks": "off"}), agent.new_run()
    ranks = agent.form(spec, run, [None, None], 1, nodes="ab")
    agent.pump(lambda: all(one.parked or one.exit_status is not None for one in ranks), "an end")
    found = {(a.failed_check, a.remedy, a.suspects) for one in ranks for a in one.anomalies}
    assert found == {(check, Remedy.RESTART, ())}, agent.log(ranks[1])
    monkeypatch.setattr(agent, "health", RunHealth(failed_checks=(check,)))
    agent.wait_exit(agent.form(spec, run, ranks, 2, nodes="ab"))
    assert [one.outcome.state_digest for one in ranks] == [expected] * 2
