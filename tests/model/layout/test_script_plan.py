"""Which way of restoring a script gets, and what a job's protection and its readers make of that."""

from itertools import product

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from distroml.cli.report.exposure import SETTLED_S, Exposure
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.protection import protection_of
from distroml.model.layout.script_facts import Recovery, ScriptFact
from distroml.model.layout.script_plan import Front, Observed, Options, Restore, plan_of
from distroml.runtime.agent.protection_log import Announcer
from tests.model.layout.test_protection import script_job

LOOP, TRAINER = Observed(Front.LOOP, "marked loops"), Observed(Front.FRAMEWORK, "Trainer")
PLAIN, IN_PLACE = Options(False, False, 2), Options(True, False, 2)
ROLLS_BACK = ScriptFact(recovery=Recovery.MEMORY, copy_every_n_steps=8, plan=plan_of(PLAIN, LOOP))


@pytest.mark.parametrize(
    ("options", "observed", "restore", "reason"),
    [
        (IN_PLACE, Observed(), "restart", "neither a marked loop nor a known framework"),
        (PLAIN, LOOP, "rollback", "it uses marked loops"),
        (IN_PLACE, LOOP, "rollback", "it uses marked loops"),
        (PLAIN, Observed(Front.ELASTIC), "replay", "distroml.elastic"),
        (PLAIN, TRAINER, "restart", "Trainer without --in-place"),
        (IN_PLACE, TRAINER, "replay", "Trainer with --in-place"),
        (IN_PLACE, replace(TRAINER, sharding="FSDP"), "rollback", "it uses FSDP"),
        (
            IN_PLACE,
            replace(TRAINER, obstacle=Obstacle("it has a hook")),
            "restart",
            "it has a hook",
        ),
        (Options(True, False, 1), TRAINER, "restart", "only one rank"),
        (Options(True, True, 1), TRAINER, "rollback", "only one rank"),
        (Options(True, False, 1, may_resize=True), TRAINER, "rollback", "only one rank"),
    ],
)
def test_the_plan_and_its_reason(options, observed, restore, reason):
    plan = plan_of(options, observed)
    assert (plan.restore, reason in plan.reason) == (restore, True), plan


def test_a_replay_takes_snapshots_if_the_number_of_ranks_may_change():
    assert not plan_of(IN_PLACE, TRAINER).takes_snapshots
    assert plan_of(IN_PLACE._replace(may_resize=True), TRAINER).takes_snapshots


def test_an_option_never_gives_a_weaker_plan():
    strength, either = [*Restore].index, (False, True)
    scripts = product(Front, [""], ("", "FSDP"), (None, Obstacle("it has a hook")))
    for fields, *given, added in product(
        scripts, either, either, (1, 2), ("in_place", "keeps_state", "may_resize")
    ):
        options, observed = Options(*given), Observed(*fields)
        before, after = (
            plan_of(options, observed),
            plan_of(options._replace(**{added: True}), observed),
        )
        assert strength(after.restore) >= strength(before.restore), (options, added, observed)
        assert after.takes_snapshots >= before.takes_snapshots, (options, added, observed)


@pytest.mark.parametrize(
    ("other", "fields", "restore"),
    [
        (ROLLS_BACK, {}, "rollback"),
        (ROLLS_BACK, {"max_restarts": 0}, None),
        (ScriptFact(), {}, None),
        (replace(ROLLS_BACK, risk=Obstacle("it zips")), {}, "restart"),
    ],
)
def test_a_job_announces_only_the_plan_that_holds_for_all_ranks(other, fields, restore):
    plan = protection_of(*script_job("ab", ROLLS_BACK, other, **fields)).plan
    assert (plan and plan.restore) == restore


@pytest.mark.parametrize(
    ("is_estimate", "interval"), [(False, "every 8 steps"), (True, "being measured")]
)
def test_the_terminal_and_the_log_name_the_plan_and_only_a_measured_interval(is_estimate, interval):
    fact = replace(ROLLS_BACK, is_interval_estimate=is_estimate)
    job, ranks = script_job("ab", fact, fact, in_place=True)
    view = {
        "protection": to_builtins(protection_of(job, ranks)),
        "step": 0,
        "spec": {"in_place": True},
    }
    exposure = Exposure(columns=500)
    exposure.about(view, 0)
    (shown,) = exposure.about(view, SETTLED_S)
    for lines in (shown, Announcer().lines(job, ranks, 0)):
        text = " ".join(lines)
        assert "cost the steps since the last snapshot: " in text
        assert interval in text
        assert ("8" in text) != is_estimate
        assert "Plan: rollback, since it uses marked loops" in text
