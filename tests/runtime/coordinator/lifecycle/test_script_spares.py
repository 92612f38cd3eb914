"""A script's spares rehearse as the ranks that they then take, and a planned move waits for them within limits."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus, NodeStatus, levels
from distroml.model import commands as c
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.layout.script_facts import (
    Handover,
    LaterRehearsal,
    Readiness,
    Recovery,
    ScriptFact,
    SpareFact,
    Storing,
)
from distroml.model.nodes.gpus import GpuState
from distroml.model.reports import Marks, WorkerPhase
from distroml.runtime.agent.assignment import Process, duties, next_join
from distroml.runtime.agent.gpu_access import GpuAccess
from distroml.runtime.agent.rehearsals import handovers_of, parts_of
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.spec import JobSpec, Resources
from tests.runtime.coordinator.gpu_scenes import devices
from tests.runtime.coordinator.scenes import Scene, names, only

RECORDED = Handover(server="key@host:1", recording=7)


class World(Scene):
    """A script on ``hosts`` nodes with two ranks each, whose workers follow the real rules of their agents at once."""

    def __init__(
        self,
        nodes="abc",
        *,
        spares=0,
        gpus=0,
        whole=False,
        handover=RECORDED,
        slots=2,
        hosts=2,
        **fields,
    ):
        super().__init__(*nodes, slots=slots)
        self.settings = replace(self.settings, whole_nodes=whole)
        self.facts_on = {name: {} for name in nodes}
        self.reported = {name: {} for name in nodes}
        self.readiness, self.joins, self._workers = Readiness.REHEARSING, {}, itertools.count(1)
        self.rehearsed = {}
        self.in_place = fields.setdefault("in_place", True)
        recovery = Recovery.SURVIVORS if self.in_place else Recovery.MEMORY
        self.script = ScriptFact(recovery=recovery, handover=handover)
        for name in nodes if gpus else ():
            self.log.ok(RegisterGpus(node=name, incarnation=1, devices=tuple(devices(name, slots))))
        resources = Resources(workers=2 * hosts, nodes=hosts, spares=spares, gpus_per_worker=gpus)
        self.submitted(script="train.py", resources=resources, **fields)
        self.settle()

    def settle(self):
        """Take turns until the job trains and nothing is decided, and return all decisions."""
        decided = []
        for _ in range(20):
            for name in self.facts_on:
                self._converge(name)
            for name in self.facts_on:
                self._rehearse(name)
                self.hears(name, *self.facts_on[name].values(), **self.reported[name])
            if not (more := self.step()) and self.job().status is JobStatus.RUNNING:
                return decided
            decided += more
        raise AssertionError(names(decided))

    def drain(self, name):
        asked = c.SetNodeStatus(
            name=name, incarnation=1, status=NodeStatus.DRAINING, reason="asked"
        )
        self.log.ok(asked, at=self.wall_s)
        return self.settle()

    def warm_up(self):
        self.readiness = Readiness.WARM
        return self.settle()

    def power_off(self, name):
        del self.facts_on[name]
        self.lose(name)
        self.passes(20)
        return self.settle()

    def ranks(self):
        return "".join(member.node for member in self.job().generation.members)

    def spares(self):
        """The ranks that are rehearsed first, by node."""
        found = {
            name: sorted(fact.spare.rank for fact in facts.values() if fact.spare)
            for name, facts in self.facts_on.items()
        }
        return {name: ranks for name, ranks in found.items() if ranks}

    def as_rehearsed(self):
        """The ranks whose worker got exactly the place that it had rehearsed."""
        taken = (
            worker for worker in self.rehearsed if self.joins.get(worker) in self.rehearsed[worker]
        )
        return sorted(self.joins[worker].rank for worker in taken)

    def _join(self, job, name, rank, gpu):
        visible = GpuAccess(self.log.state, self.log.state.nodes[name]).visible(job, gpu)
        return replace(next_join(job, rank), generation=0, visible_gpus=visible, health=None)

    def _processes(self, name):
        return [
            Process(
                worker=fact.worker,
                told=fact.generation,
                joined=fact.generation,
                rank=(fact.spare or fact).rank,
                rehearses=tuple(fact.spare.by_rank) if fact.spare else (),
                phase=fact.phase,
                gpu=fact.gpu,
            )
            for fact in self.facts_on[name].values()
        ]

    def _converge(self, name):
        job, own = self.job(), self.facts_on[name]
        share = duties(self.log.state, name, 1, {job.run_id: self._processes(name)}).get(job.run_id)
        if share is None:
            return
        for worker in share.retired:
            del own[worker]
        for rank, worker in share.ranks.items():
            worker, gpu = worker or next(self._workers), job.generation.gpu_of_rank(rank)
            marks = Marks(holds_state=self.in_place, stepped_at=self.wall_s)
            script = replace(
                self.script, storing=Storing.HAS_COPY if job.generation.leaving else None
            )
            own[worker] = self.worker(rank, worker=worker, gpu=gpu, marks=marks, script=script)
            self.joins.setdefault(worker, self._join(job, name, rank, gpu))
        for worker, gpu in itertools.zip_longest(share.spares, share.spare_gpus):
            if worker is None:
                worker, phase = next(self._workers), WorkerPhase.SPARE
                own[worker] = self.worker(
                    0, worker=worker, generation=0, phase=phase, gpu=gpu or ""
                )

    def _rehearse(self, name):
        job, own = self.job(), self.facts_on[name]
        handovers = handovers_of(job, lambda node: self.facts_on.get(node, {}).values())
        idle = [process for process in self._processes(name) if not process.told]
        for worker, parts in parts_of(job, self.log.state.nodes, name, idle, handovers).items():
            first, *later = (
                LaterRehearsal(rank=part.rank, readiness=self.readiness) for part in parts
            )
            spare = SpareFact(
                generation=job.generation_number,
                rank=first.rank,
                readiness=self.readiness,
                later=tuple(later),
            )
            own[worker] = fact = replace(own[worker], spare=spare)
            self.rehearsed[worker] = [
                self._join(part.job, name, part.rank, fact.gpu) for part in parts
            ]

    def turns(self, name):
        """The ranks that the spares of a node rehearse in each turn."""
        return [*zip(*(fact.spare.by_rank for fact in self.facts_on[name].values()), strict=True)]


@pytest.mark.parametrize("fields", [{"whole": True}, {"spares": 2}, {"spares": 2, "gpus": 1}])
@pytest.mark.parametrize(
    ("lost", "ranks", "exact"),
    [("a", "ddbbcc", [0, 1]), ("b", "aaddcc", [2, 3]), ("c", "aabbdd", [4, 5])],
)
def test_the_spares_have_rehearsed_the_ranks_of_whichever_host_is_lost(fields, lost, ranks, exact):
    world = World("abcd", hosts=3, **fields)
    assert (world.ranks(), world.turns("d")) == ("aabbcc", [(4, 5), (2, 3), (0, 1)])
    world.power_off(lost)
    assert (world.ranks(), world.as_rehearsed()) == (ranks, exact)


@pytest.mark.parametrize(("lost", "taker"), [("a", "l"), ("b", "k"), ("c", "l")])
def test_two_spare_hosts_share_out_more_than_eight_hosts(lost, taker):
    world = World("abcdefghijkl", hosts=10, whole=True)
    turns = {name: [first // 2 for first, _ in world.turns(name)] for name in "kl"}
    assert turns == {"k": [9, 7, 5, 3, 1, 8, 6, 4], "l": [8, 6, 4, 2, 0, 9, 7, 5]}
    at = world.ranks().index(lost)
    world.power_off(lost)
    assert (world.ranks()[at], world.as_rehearsed()) == (taker, [at, at + 1])


def test_a_spare_keeps_its_ranks_when_the_one_beside_it_is_replaced():
    world = World(whole=True)
    lost, stays = world.facts_on["c"]
    del world.facts_on["c"][lost]
    world.settle()
    assert [*world.facts_on["c"][stays].spare.by_rank] == [3, 1]
    assert world.turns("c") == [(3, 2), (1, 0)]


@pytest.mark.parametrize("fields", [{"whole": True}, {"spares": 4}])
def test_each_spare_host_prepares_for_another_host_and_outlasts_a_recovery(fields):
    world = World("abcd", **fields)
    assert world.spares() == {"c": [2, 3], "d": [0, 1]}
    unused = set(world.facts_on["c"])
    world.power_off("a")
    assert (world.ranks(), world.as_rehearsed()) == ("ddbb", [0, 1])
    assert (set(world.facts_on["c"]), world.spares()) == (unused, {"c": [2, 3]})


def test_a_loop_that_waits_to_be_held_does_not_count_as_training_with_a_lost_host():
    world = World(in_place=False)
    world.heard_at["b"] = world.wall_s
    world.lose("b")
    assert "FailGeneration" not in names(world.turn())
    world.change(0, script=replace(world.script, has_lost_peer=True))
    assert "FailGeneration" in names(world.turn())


def test_a_spare_host_that_is_silent_for_a_moment_keeps_its_spares():
    world = World(whole=True)
    world.health["c"] = Health.SUSPECT, "late"
    assert world.turn() == []


def test_a_host_that_has_received_sigterm_is_rehearsed():
    world = World(whole=True)
    for worker, fact in world.facts_on["a"].items():
        script = replace(world.script, handover=replace(RECORDED, is_leaving=True))
        world.facts_on["a"][worker] = replace(fact, script=script)
    world._rehearse("c")
    assert world.spares() == {"c": [0, 1]}


@pytest.mark.parametrize("gpus", [0, 1])
@pytest.mark.parametrize("spares", [0, 1, 2])
@pytest.mark.parametrize("in_place", [True, False])
def test_a_drain_waits_until_spares_are_warm_as_exactly_those_ranks(in_place, spares, gpus):
    world = World("abcd", spares=spares, gpus=gpus, in_place=in_place)
    staying = set(world.facts_on["b"])
    assert set(names(world.drain("a"))) <= {"PlaceSpares"}
    assert world.spares() == {"c": [0, 1]}
    decided = world.warm_up()
    vacated = [one.action.leaving for one in decided if isinstance(one.action, c.VacateGeneration)]
    assert vacated == ([] if in_place else [(0, 1)])
    assert (world.ranks(), world.as_rehearsed(), world.job().restarts) == ("ccbb", [0, 1], 0)
    assert set(world.facts_on["b"]) == staying
    assert len(world.job().generation.spares) == spares


@pytest.mark.parametrize(
    ("in_place", "ending"), [(True, "FailGeneration"), (False, "VacateGeneration")]
)
@pytest.mark.parametrize("why", ["refusal", "limit", "no recording", "upgrade"])
def test_otherwise_the_move_is_that_of_a_script_without_spares(why, in_place, ending):
    world = World(
        in_place=in_place,
        handover=replace(RECORDED, recording=None if why == "no recording" else 7),
    )
    if why == "upgrade":
        world.log.state = replace(world.log.state, level=levels.Feature.SCRIPT_SPARES - 1)
    decided = world.drain("a")
    if why in ("refusal", "limit"):
        assert names(decided) == ["PlaceSpares"]
        world.readiness = Readiness.COLD if why == "refusal" else Readiness.REHEARSING
        world.settings = replace(world.settings, rehearsal_wait_s=0.0 if why == "limit" else 600.0)
        decided = world.settle()
    assert names(decided)[0] == ending
    assert not getattr(decided[0].action, "leaving", ())


@pytest.mark.parametrize(
    ("waited_s", "left_s", "waits"),
    [(0, 120, True), (0, 25, False), (59, 61, True), (61, 59, False)],
)
def test_half_of_a_notice_and_the_usual_grace_are_left(waited_s, left_s, waits):
    world = World(hang_limit_s=3600)
    world.reported["a"] = {"notice_s": left_s}
    decided = world.drain("a")
    if waited_s:
        world.passes(waited_s)
        decided = world.settle()
    assert ("FailGeneration" not in names(decided)) == waits


def test_a_loop_whose_snapshot_may_have_no_copy_does_not_wait():
    world = World("abcdef", in_place=False, slots=1)
    for name in "ab":
        asked = c.SetNodeStatus(
            name=name, incarnation=1, status=NodeStatus.DRAINING, reason="asked"
        )
        world.log.ok(asked, at=world.wall_s)
    assert only(world.turn(), c.VacateGeneration).leaving == ()


@pytest.mark.parametrize(
    ("state", "waits"), [({"drained": True}, True), ({"state": GpuState.QUARANTINED}, False)]
)
def test_a_rank_does_not_train_on_with_a_faulty_gpu(state, waits):
    world = World(gpus=1)
    world.log.ok(SetGpuState(node="b", uuid="b1", reason="asked", **state), at=world.wall_s)
    assert ("FailGeneration" not in names(world.settle())) == waits
    world.warm_up()
    assert (world.ranks(), world.as_rehearsed()) == ("aabc", [3] * waits)


def test_older_nodes_know_no_spares_of_scripts():
    spec = JobSpec(script="train.py", resources=Resources(workers=2, spares=1))
    assert levels.beyond(levels.Feature.SCRIPT_SPARES - 1, spec) == "resources.spares"
