"""Who gets which GPU, played through the reconciler, the state machine and the agents' assignment."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.model import ASSIGNED, JobStatus
from distroml.model.nodes.gpus import GpuReadings, GpuSample, GpuState
from distroml.model.nodes.inventory import Inventory
from distroml.runtime.coordinator.scheduling.demand import demand_of
from distroml.spec import Distributed
from tests.builders import form, members
from tests.consensus.handlers.test_projects import create
from tests.runtime.coordinator.gpu_scenes import GpuScene, devices
from tests.runtime.coordinator.scenes import why_waiting

SCRIPT = {"script": "python train.py"}
H100 = "NVIDIA H100"

# --- starting ----------------------------------------------------------------------------------------------------


def test_gpus_count_apart_from_slots():
    scene = GpuScene(a=3, b=0).queue("one", 2, **SCRIPT).queue("two", 2).settle()
    assert scene.gpus("one") == ["a0", "a1"]
    assert why_waiting(scene) == {"two": "needs 2 GPUs; 1 of 3 are free on a; no GPU on b"}
    assert scene.end("one").settle().gpus("two") == ["a0", "a1"]


def test_a_gpu_is_free_only_once_its_process_is_gone():
    scene = GpuScene(a=1).queue("one").queue("two").settle().end("one")
    scene.hears("a", *scene.processes["a"].values())
    assert scene.turn() == []
    assert scene.settle().gpus("two") == ["a0"]


def test_jobs_without_gpus_pass_one_that_waits_for_gpus_but_leave_it_its_slots():
    scene = GpuScene(slots=4, a=2).queue("one").queue("waits", 2)
    scene.queue("passes", 2, gpus=0).queue("stays", 1, gpus=0).settle()
    assert list(why_waiting(scene)) == ["waits", "stays"]
    assert scene.end("one").settle().gpus("waits") == ["a0", "a1"]


def test_a_job_takes_the_fullest_node_that_holds_it_unless_it_has_copies_of_pieces():
    scene = GpuScene(a=8, b=4, c=2).queue("plain", 4).settle()
    assert scene.gpus("plain") == ["b0", "b1", "b2", "b3"]
    scene.queue("zero", 4, distributed=Distributed(strategy="zero", copies=2)).settle()
    assert sorted(scene.gpus("zero")) == ["a0", "a1", "c0", "c1"]


def test_linked_gpus_stay_together():
    links = [(2,), (3,), (0,), (1,), ()]
    linked = [replace(one, links=links[one.index]) for one in devices("a", 5)]
    scene = GpuScene(a=linked).queue("single").queue("pair", 2).queue("other", 2).settle()
    assert list(map(scene.gpus, ("single", "pair", "other"))) == [
        ["a4"],
        ["a0", "a2"],
        ["a1", "a3"],
    ]


@pytest.mark.parametrize(
    ("gpus", "asked", "why"),
    [
        (
            devices("a", 2),
            {"gpu_model": "A10"},
            "gpu_model 'A10' does not match a (NVIDIA A100 80GB)",
        ),
        (
            devices("a", 2, "{odd}"),
            {"gpu_model": "{x}"},
            "gpu_model '{x}' does not match a ({odd})",
        ),
        (devices("a", 2, mig=True), {"workers": 2}, "only MIG instances on a"),
        (None, {"gpu_model": "A100"}, "the model of the GPUs is not known on a"),
    ],
)
def test_a_job_that_no_gpu_suits_says_why_and_holds_up_nobody(gpus, asked, why):
    scene = GpuScene(a=gpus).queue("picky", **asked).queue("next").settle()
    assert why in why_waiting(scene)["picky"]
    assert scene.job("next").status is JobStatus.RUNNING


def test_a_job_waits_for_a_new_node_to_list_its_gpus():
    scene = GpuScene(a=None).queue("job")
    scene.hears("a", ready=False, inventory=Inventory(gpus=2))
    assert scene.turn() == []
    assert "the GPUs of a are being listed" in why_waiting(scene)["job"]
    assert scene.registers("a", devices("a", 2)).settle().gpus("job") == ["a0"]


@pytest.mark.parametrize(
    "report",
    [
        {"gpus": GpuReadings(problem="nvidia-smi did not respond", hangs=True)},
        {"ready": False},
        {"gpus": GpuReadings(samples=(GpuSample(uuid="another"),))},
    ],
    ids=["driver hangs", "restarted", "restarted with other GPUs"],
)
def test_a_gpu_that_its_node_does_not_confirm_gets_no_newcomer(report):
    scene = GpuScene(a=1, b=2)
    scene.reported["a"] = report
    assert scene.queue("one", 1).queue("two", 2).settle().gpus("one") == ["b0"]
    assert "1 more is out of use" in why_waiting(scene)["two"]
    scene.reported["a"] = {"gpus": GpuReadings(problem="Failed to initialize NVML")}
    assert sorted(scene.settle().gpus("two")) == ["a0", "b1"]


def test_ranks_and_survivors_stay_where_the_driver_hangs():
    scene = GpuScene(a=2, b=2).queue("job", 2).settle()
    survivor = scene.workers("job")["a0"]
    scene.reported["a"] = {"gpus": GpuReadings(problem="nvidia-smi did not respond", hangs=True)}
    assert scene.settle().job("job").generation_number == 1
    scene.kill("job", 1).settle()
    assert (scene.gpus("job"), scene.workers("job")["a0"]) == (["a0", "b0"], survivor)


def lose(scene, uuid):
    """Quarantine a GPU that has fallen off the bus while the driver still counts it."""
    gpus = scene.log.state.nodes[uuid[0]].gpus
    samples = tuple(GpuSample(uuid=one.uuid, lost=one.uuid == uuid) for one in gpus)
    scene.reported[uuid[0]] = {"gpus": GpuReadings(samples=samples, breaks_nccl=True)}
    return scene.set_gpu(uuid, state=GpuState.QUARANTINED)


def test_only_jobs_of_one_worker_start_beside_a_lost_gpu():
    scene = lose(GpuScene(a=4), "a3").queue("pair", 2).queue("single").settle()
    assert scene.gpus("single") == ["a0"]
    assert "NCCL cannot start beside a lost GPU on a" in why_waiting(scene)["pair"]
    scene.reported["a"] = {}
    assert scene.settle().gpus("pair") == ["a1", "a2"]


def test_survivors_stay_beside_a_lost_gpu_and_the_replacement_goes_elsewhere():
    scene = GpuScene(a=4, b=5).queue("job", 3).settle()
    before = scene.workers("job")
    lose(scene, "a1").kill("job", 1).settle()
    assert scene.gpus("job") == ["a0", "b0", "a2"]
    assert {gpu: scene.workers("job")[gpu] for gpu in ("a0", "a2")}.items() <= before.items()


def test_a_spare_does_not_wait_beside_a_lost_gpu():
    scene = GpuScene(a=4).queue("job", 2, spares=1).settle()
    assert lose(scene, "a3").settle().workers("job").keys() == {"a0", "a1"}


def test_an_elastic_job_shrinks_to_its_survivors_beside_a_lost_gpu():
    scene = GpuScene(a=4).queue("job", 3, min_workers=2).settle()
    lose(scene, "a1").kill("job", 1).settle()
    assert sorted(scene.gpus("job")) == ["a0", "a2"]


def test_a_script_runs_on_beside_a_lost_gpu_but_does_not_restart_there():
    scene = GpuScene(a=3, b=4).queue("job", 2, **SCRIPT).settle()
    assert lose(scene, "a2").settle().gpus("job") == ["a0", "a1"]
    assert scene.kill("job", 1).settle().gpus("job") == ["b0", "b1"]


def test_a_run_keeps_its_model():
    scene = GpuScene(a=1, b=devices("b", 1, H100)).queue("job", gpu_model="nvidia").settle()
    assert scene.gpus("job") == ["a0"]
    scene.set_gpu("a0", state=GpuState.QUARANTINED).kill("job", 0).settle()
    why = why_waiting(scene)["job"]
    assert "1 more is out of use" in why
    assert "it began on NVIDIA A100 80GB, and would compute other bits on b (NVIDIA H100)" in why


def test_models_are_mixed_only_where_none_could_hold_the_job():
    scene = GpuScene(a=2, b=devices("b", 2, H100)).queue("x").queue("y", gpu_model="h100")
    scene.queue("pair", 2).settle()
    assert "all must be of one model" in why_waiting(scene)["pair"]
    scene.end("x").end("y").end("pair").queue("large", 3).settle()
    assert len(scene.gpus("large")) == 3


# --- failures and planned changes --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [{}, SCRIPT], ids=["adapter", "script"])
def test_survivors_keep_their_gpus_and_a_replacement_gets_one_that_is_usable(kind):
    scene = GpuScene(a=4).queue("job", 3, **kind).settle()
    before = scene.workers("job")
    scene.set_gpu("a1", state=GpuState.SUSPECT).kill("job", 1).settle()
    assert scene.gpus("job") == ["a0", "a3", "a2"]
    assert {gpu: scene.workers("job")[gpu] for gpu in ("a0", "a2")}.items() <= before.items()


def test_a_spare_has_a_gpu_until_a_rank_needs_it():
    scene = GpuScene(a=4).queue("job", 2, spares=1).settle()
    spare = scene.workers("job")["a2"]
    assert scene.queue("other").settle().gpus("other") == ["a3"]
    scene.kill("job", 0).settle()
    assert (scene.gpus("job"), scene.workers("job")["a2"]) == (["a2", "a1"], spare)
    assert scene.job("job").generation.gpus == ("a2", "a1", "a0")
    assert scene.queue("last").settle().gpus("last") == ["a0"]
    assert scene.workers("job").keys() == {"a1", "a2"}


def test_a_rank_leaves_a_drained_gpu_by_a_planned_change_and_frees_it_only_then():
    scene = GpuScene(slots=2, a=3).queue("job", 2).settle()
    stays = scene.workers("job")["a0"]
    scene.set_gpu("a1", drained=True).advance()
    job = scene.job("job")
    assert (job.generation.planned, job.generation.gpus) == (True, ("a0", "a2"))
    assert job.reason.endswith("it leaves GPU 1 of a")
    assert scene.log.state.gpus_used().keys() == {("a", "a0"), ("a", "a1"), ("a", "a2")}
    scene.settle()
    assert (scene.job("job").incidents, scene.workers("job")["a0"]) == ((), stays)
    assert scene.workers("job").keys() == {"a0", "a2"}


@pytest.mark.parametrize("kind", [{"workers": 1}, {"workers": 2, "one_node": True, **SCRIPT}])
def test_a_job_that_cannot_hand_its_state_on_saves_it_once_another_gpu_is_free(kind):
    scene = GpuScene(a=kind["workers"] + 1).queue("job", **kind).queue("other").settle()
    (free,) = scene.gpus("other")
    assert scene.set_gpu("a0", drained=True).settle().job("job").generation_number == 1
    scene.end("other").settle()
    assert free in scene.gpus("job")
    assert "a0" not in scene.gpus("job")


def test_a_survivor_stays_on_a_drained_gpu_for_the_sake_of_its_state():
    scene = GpuScene(a=2).queue("job", 2).settle().set_gpu("a0", drained=True).settle()
    survivor = scene.workers("job")["a0"]
    scene.kill("job", 1).settle()
    assert (scene.gpus("job"), scene.workers("job")["a0"]) == (["a0", "a1"], survivor)


def test_an_elastic_job_grows_by_gpus():
    scene = GpuScene(a=3).queue("other").queue("job", 4, min_workers=1).settle()
    assert scene.gpus("job") == ["a1", "a2"]
    assert scene.end("other").settle().gpus("job") == ["a1", "a2", "a0"]


# --- sharing -----------------------------------------------------------------------------------------------------


def test_only_a_job_that_has_gpus_is_preempted_for_gpus():
    scene = GpuScene(a=2)
    scene.log.ok(create("p", preemption={"by_priority": True, "min_run_s": 0}))
    scene.queue("cpu", 4, gpus=0, project="p", priority=-1)
    scene.queue("low", project="p").queue("lower", project="p", priority=-1).settle()
    freed = scene.gpus("lower")
    scene.queue("high", project="p", priority=1).settle()
    assert (scene.gpus("high"), list(why_waiting(scene))) == (freed, ["lower"])


def test_nobody_is_preempted_for_the_gpus_of_a_job_that_recovers():
    scene = GpuScene(slots=32, a=4)
    scene.log.ok(create("p", preemption={"by_priority": True, "min_run_s": 0}))
    scene.queue("other", 3).queue("low", project="p").settle()
    scene.queue("high", 3, project="p", priority=1).settle()
    scene.kill("other", 0)
    scene.settle()
    assert [scene.job(one).generation_number for one in ("other", "low")] == [2, 1]
    assert list(why_waiting(scene)) == ["high"]


def test_a_project_reclaims_its_share_of_the_gpus_although_slots_are_free():
    scene = GpuScene(slots=32, a=4)
    for name in "pq":
        scene.log.ok(create(name, preemption={"over_share": True, "min_run_s": 0}))
    for name in "pq":
        for number in range(4):
            scene.queue(f"{name}-{number}", project=name)
        scene.settle()
    assert Counter(one[0] for one in scene.log.state.gpus_used().values()) == {"p": 2, "q": 2}


def test_the_gpus_of_scripts_count_in_a_quota():
    scene = GpuScene(a=4)
    scene.log.ok(create("p", quota={"gpus": 2}))
    scene.queue("one", 2, project="p", **SCRIPT).queue("two", project="p", **SCRIPT).settle()
    assert scene.gpus("one") == ["a0", "a1"]
    assert "a quota of 2 GPUs" in why_waiting(scene)["two"]


def test_jobs_that_wait_for_gpus_ask_for_nodes():
    scene = GpuScene(slots=16, a=2).queue("one", 2).queue("two", 2).settle()
    assert demand_of(scene.log.state, 64).slots == 32


# --- what was there before ---------------------------------------------------------------------------------------


def test_where_gpus_are_not_known_a_job_is_spread_and_gets_none():
    generation = GpuScene(a=None, b=None).queue("job", 2).settle().job("job").generation
    assert ([one.node for one in generation.members], generation.gpus) == (["a", "b"], ())


def test_nodes_of_one_host_give_each_of_its_gpus_once():
    """Their workers once kept apart by locks alone, so such nodes need not have been given different GPUs."""
    scene = GpuScene(slots=2, a=devices("a", 4), b=devices("a", 4))
    scene.queue("one", 3).queue("two", 2).settle()
    assert len(set(scene.gpus("one"))) == 3
    assert list(why_waiting(scene)) == ["two"]
    survivors = scene.workers("one")
    del survivors[scene.gpus("one")[0]]
    assert survivors.items() <= scene.kill("one", 0).settle().workers("one").items()
    scene.end("one").queue("three", 2).settle()
    assert sorted(scene.gpus("two") + scene.gpus("three")) == ["a0", "a1", "a2", "a3"]


def test_a_gpu_that_is_out_of_use_on_one_node_of_its_host_is_so_on_all():
    scene = GpuScene(a=devices("a", 2), b=devices("a", 2)).set_gpu("a1", drained=True)
    scene.queue("one").queue("two").settle()
    assert (scene.gpus("one"), list(why_waiting(scene))) == (["a0"], ["two"])


def test_a_gpu_in_use_stays_with_its_node_although_that_cannot_confirm_it():
    scene = GpuScene(a=devices("a", 1), b=devices("a", 1)).queue("one").settle()
    scene.reported["a"] = {"ready": False}
    assert list(why_waiting(scene.queue("two").settle())) == ["two"]


def upgraded() -> GpuScene:
    """A job has claimed a2 and a0 before the three GPUs of its node became known."""
    scene = GpuScene(a=None).queue("old", 2).settle()
    own = scene.processes["a"]
    for worker, uuid in zip(own, ("a2", "a0"), strict=True):
        own[worker] = replace(own[worker], gpu=uuid)
    return scene.registers("a", devices("a", 3))


def test_a_rank_also_leaves_a_drained_gpu_that_it_has_claimed():
    scene = upgraded().set_gpu("a0", drained=True).settle()
    assert (scene.gpus("old"), scene.job("old").incidents) == (["a2", "a1"], ())


def test_a_job_keeps_the_gpus_that_it_has_claimed():
    scene = upgraded().queue("new").settle()
    assert scene.gpus("new") == ["a1"]
    survivor = scene.workers("old")["a2"]
    scene.kill("old", 1).settle()
    assert (scene.gpus("old"), scene.workers("old")["a2"]) == (["a2", "a0"], survivor)


def test_gpus_that_a_script_names_are_given_to_nobody_else():
    scene = GpuScene(a=3).queue("named", 2, gpus=0, env={"CUDA_VISIBLE_DEVICES": "0,2"}, **SCRIPT)
    assert scene.queue("next").settle().gpus("next") == ["a1"]
    assert scene.gpus("named") == []


# --- the last line of defence ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gpus", "why"),
    [
        (("a1", "a1"), "given twice"),
        (("a1", "a0"), "a0 of node 'a' is not free"),
        (("a1", "a3"), "a3 of node 'a' is out of use"),
        (("a1", "b0"), "b0 of node 'a' is out of use"),
        (("a1",), "needs an entry"),
    ],
)
def test_the_log_refuses_a_wrong_assignment(gpus, why):
    scene = GpuScene(a=4).queue("one").settle().set_gpu("a3", drained=True).queue("two", 2)
    outcome = scene.log(form("two", 1, members("a", "a"), gpus=gpus)).outcome
    assert why in outcome.detail


_GPUS = st.sampled_from([f"{name}{index}" for name in "ab" for index in range(3)])
_EVENTS = st.one_of(
    st.tuples(
        st.just("queue"),
        st.fixed_dictionaries(
            {"workers": st.integers(1, 4), "gpus": st.sampled_from([1, 1, 1, 0])},
            optional={
                "min_workers": st.just(1),
                "priority": st.integers(0, 2),
                "one_node": st.just(True),
                "project": st.sampled_from("pq"),
            },
        ),
        st.sampled_from([{}, SCRIPT, {"spares": 2}, {"distributed": Distributed(strategy="zero")}]),
    ),
    st.tuples(st.sampled_from(["kill", "end"]), st.integers(0, 9), st.integers(0, 9)),
    st.tuples(
        st.just("set"),
        _GPUS,
        st.sampled_from(
            [{"drained": True}, {"drained": False}, *({"state": one} for one in GpuState)]
        ),
    ),
)


@pytest.mark.integration
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.tuples(_EVENTS, st.integers(0, 3)), min_size=4, max_size=25),
    st.integers(2, 5),
    st.sampled_from(["NVIDIA A100 80GB", H100]),
    st.booleans(),
)
def test_no_gpu_ever_has_two_processes_and_all_jobs_get_their_turn(events, slots, model, unknown):
    """The scene checks the former in each turn, and that the log accepts each decision."""
    scene = GpuScene(slots, a=3, b=devices("b", 3, model), c=None if unknown else 0)
    for name in "pq":
        policy = {"by_priority": True, "over_share": True, "min_run_s": 0}
        scene.log.ok(create(name, preemption=policy))
    for number, ((what, first, second), turns) in enumerate(events):
        running = [one for one in scene.log.state.jobs.values() if one.status is JobStatus.RUNNING]
        if what == "queue":
            scene.queue(f"job-{number}", **first, **second)
        elif what == "set":
            scene.set_gpu(first, **second)
        elif running and what == "end":
            scene.end(running[first % len(running)].job_id)
        elif running:
            job = running[first % len(running)]
            scene.kill(job.job_id, second % len(job.generation.members))
        for _ in range(turns):
            scene.advance()
            _check_assignments(scene)
    for gpu in (one for node in scene.log.state.nodes.values() for one in node.gpus or ()):
        scene.set_gpu(gpu.uuid, state=GpuState.HEALTHY, drained=False)
    while running := [
        one for one in scene.settle().log.state.jobs.values() if one.status in ASSIGNED
    ]:
        scene.end(running[0].job_id)
    for job_id in why_waiting(scene):
        resources = scene.job(job_id).spec.resources
        assert resources.one_node, job_id
        assert resources.fewest > min(3, slots), job_id


def _check_assignments(scene: GpuScene) -> None:
    state, given = scene.log.state, Counter()
    for job in (one for one in state.jobs.values() if one.status in ASSIGNED):
        for member in job.generation.members:
            node, uuid = state.nodes[member.node], job.generation.gpu_of(member)
            assert bool(uuid) == (job.spec.is_given_gpus and node.gpus is not None)
            if uuid:
                given[uuid] += 1
                assert job.gpu_model in ("", node.gpu(uuid).device.model)
    assert max(given.values(), default=1) == 1
