"""Which GPUs the processes of a job see on their node."""

import pytest

from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.assignment import Duties, Process, duties
from distroml.runtime.agent.gpu_access import GpuAccess
from tests.builders import form, members
from tests.runtime.coordinator.gpu_scenes import GpuScene

SCRIPT = {"script": "python train.py"}
TRAINING = WorkerPhase.TRAINING


def access(scene, unrequested="free"):
    return GpuAccess(scene.log.state, scene.log.state.nodes["a"], unrequested)


def test_all_ranks_of_a_job_see_and_may_open_each_others_gpus():
    """With a device cgroup for each rank, NCCL fails with 'invalid device ordinal'."""
    scene = GpuScene(a=4).queue("other").queue("job", 2, spares=1).settle()
    job = scene.job("job")
    assert access(scene).visible(job, "a1") == access(scene).visible(job, "a2") == ("a1", "a2")
    assert access(scene).visible(job, "a3") == ("a1", "a2", "a3")
    assert access(scene).allowed(job) == {"a1", "a2", "a3"}


@pytest.mark.parametrize(
    ("unrequested", "alone", "beside", "told"),
    [
        ("free", None, ("a1",), "sees 1 of the 2 of node a; other jobs may be given those"),
        ("none", (), (), "sees none of the 2 of node a; it computes on the CPU"),
        ("all", None, None, "sees 2 of the 2"),
    ],
)
def test_what_a_script_sees_that_asks_for_none(unrequested, alone, beside, told):
    scene = GpuScene(a=2).queue("job", gpus=0, **SCRIPT).settle()
    job = scene.job("job")
    assert access(scene, unrequested).visible(job, "") == alone
    later = access(scene.queue("other").settle(), unrequested)
    assert later.visible(job, "") == beside
    assert later.allowed(job) == (None if beside is None else set(beside))
    assert told in later.note_for(job, "")


def test_a_script_that_names_gpus_keeps_its_list_but_cannot_open_those_of_others():
    scene = GpuScene(a=2).queue("other")
    job = scene.queue("job", gpus=0, env={"CUDA_VISIBLE_DEVICES": 1}, **SCRIPT).settle().job("job")
    found = access(scene, "none")
    assert (found.visible(job, ""), found.allowed(job), found.note_for(job, "")) == (
        None,
        {"a1"},
        "",
    )


def test_a_move_to_another_gpu_that_is_given_up_leaves_the_rank_to_its_old_process():
    """Both processes were told to be rank 1 of node a."""
    scene = GpuScene(a=3).queue("job", 2).settle().set_gpu("a1", drained=True)
    scene.advance()
    scene.log.ok(form("job", 3, members("a", "a"), planned=True, gpus=("a0", "a1")))
    processes = [
        Process(worker=worker, told=told, joined=told, rank=rank, phase=TRAINING, gpu=gpu)
        for worker, told, rank, gpu in ((1, 1, 0, "a0"), (2, 1, 1, "a1"), (3, 2, 1, "a2"))
    ]
    found = duties(scene.log.state, "a", 1, {"run-job": processes})
    assert found == {"run-job": Duties(ranks={0: 1, 1: 2}, retired=(3,))}


def test_where_gpus_are_not_known_a_script_sees_all_and_is_told():
    scene = GpuScene(a=None).queue("job", **SCRIPT).settle()
    assert access(scene, "none").visible(scene.job("job"), "") is None
    assert "not known, so none is assigned" in access(scene).note_for(scene.job("job"), "")
