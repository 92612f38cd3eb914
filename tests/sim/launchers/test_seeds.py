"""The launchers keep their promises under random faults, and the simulator notices if a rule is missing."""

import contextlib
import re

import pytest

from distroml.launcher.rendezvous import knowledge
from distroml.launcher.rendezvous.quorum import revival
from distroml.launcher.rendezvous.uniqueness import Claim
from tests.sim.launchers import world
from tests.sim.launchers.run import Play, Violation, violation_of
from tests.sim.launchers.world import TICK_S, World

pytestmark = pytest.mark.integration

SEEDS = range(400)
MUTANTS = {
    "no run yields": (knowledge, "must_yield", False, "two runs go on|did not happen"),
    "any command fits": (knowledge, "misfit", "", "two commands"),
    "any node rank fits": (knowledge, "claim_of", Claim(), "did not happen"),
    "no revival": (revival, "heir_among", None, "did not happen"),
}


def test_random_faults_break_no_promise():
    assert not next(filter(None, map(violation_of, SEEDS)), "")


@pytest.mark.parametrize("name", MUTANTS)
def test_a_missing_rule_is_noticed(name, monkeypatch):
    owner, function, result, violation = MUTANTS[name]
    monkeypatch.setattr(owner, function, lambda *_: result)
    story = next(filter(None, map(violation_of, SEEDS)), "")
    assert re.search(violation, story.partition("\n")[0])


@pytest.mark.parametrize(("outage_s", "goes_on"), [(90, True), (1000, False)])
def test_running_ranks_outwait_a_short_join_timeout_but_not_for_ever(
    monkeypatch, outage_s, goes_on
):
    monkeypatch.setattr(world, "CONF", "join_timeout=10")
    play = Play(0, pair := World(0, "static", "2", 2))
    with pair.virtual_time():
        for host in pair.hosts:
            pair.start(host)
        play.until("the start", play.is_settled)
        pair.hosts[1].side = 1
        for _ in range(int(outage_s / TICK_S)):
            pair.tick()
    assert len(pair.launchers()) == (2 if goes_on else 0)


@pytest.mark.parametrize("has_lease", [True, False])
def test_only_the_lease_keeps_a_host_that_is_cut_off_from_training(monkeypatch, has_lease):
    if not has_lease:
        monkeypatch.setattr(knowledge.RendezvousState, "may_be_replaced", lambda *_: False)
    play = Play(0, three := World(0, "static", "1", 3))
    with three.virtual_time():
        for host in three.hosts:
            three.start(host)
        play.until("the start", play.is_settled)
        three.hosts[0].side = 1
        with contextlib.nullcontext() if has_lease else pytest.raises(Violation, match="twice"):
            play.until("the takeover", lambda: three.now > 40 and three.training())
