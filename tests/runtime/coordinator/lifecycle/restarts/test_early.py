"""A wait of all ranks is ended after about a minute, and no pause of a healthy run is."""

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.layout.script_facts import Recovery, Resumption, StoredSave
from distroml.model.nodes.gpus import GpuReadings, GpuSample
from distroml.model.reports import Marks
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from tests.runtime.coordinator.lifecycle.restarts.leader import PLAIN, Leader
from tests.runtime.inspection.holdups import scenes
from tests.runtime.inspection.holdups.scenes import c10d, group, queued, rank, reading, waiting

HOUR = 3600
STALLED = queued(True), queued(True)
GPU_HANGS = queued(True), queued(False)
IN_MEMORY = replace(PLAIN, recovery=Recovery.MEMORY, has_loop=True, copy_every_n_steps=100)


def in_barrier(pending, other):
    groups = [group(11, "barrier", name=pending), group(10, name=other)]
    return rank(c10d("barrier"), groups=groups)


@pytest.mark.parametrize("policy", RestartPolicy)
@pytest.mark.parametrize(
    ("ranks", "blamed"),
    [
        (GPU_HANGS, (1, "b")),
        (STALLED, (None, None)),
        ((queued(None), queued(None)), (None, None)),
        ((waiting(), waiting()), (None, None)),
        ((in_barrier("1", "2"), in_barrier("2", "1")), (None, None)),
    ],
    ids=["gpu", "link", "no-start-events", "gloo", "circle"],
)
def test_a_wait_of_all_ranks_ends_after_a_minute(ranks, blamed, policy):
    leader = Leader(policy=policy).trains(20, evaluating=True)  # NCCL waits by spinning
    assert 60 <= leader.stands(ranks, 600) <= 62
    assert (leader.cause.rank, leader.cause.node) == blamed
    assert leader.job().generation_number == 2


def test_ranks_that_recover_in_place_report_their_waits_themselves():
    marks = Marks(stepped_at=1.0, holds_state=True)
    script = replace(PLAIN, recovery=Recovery.SURVIVORS)
    leader = Leader(in_place=True).trains(20, for_s=HOUR, marks=marks, script=script)
    leader.change(0, waiting_s=500.0)
    assert leader.stands([rank(), rank()], 200) is None
    leader.change(1, waiting_s=5.0)
    assert leader.stands([rank(), rank()], 200) is None, "each look finds it in a new collective"
    leader.change(1, waiting_s=500.0)
    assert leader.stands([rank(), rank()], 300) <= 72


def test_a_script_without_steps_or_with_a_thread_that_prints_is_no_exception():
    leader = Leader().trains(0, step_s=0.0, marks=Marks())

    for signs in range(7):
        assert leader.stands(GPU_HANGS, 10) is None
        leader.change(0, signs_of_life=signs)
    assert leader.stands(GPU_HANGS, 10)


HEALTHY = {
    "rank 0 evaluates, compiles or downloads": (reading(states="RRRR"), waiting()),
    "all ranks evaluate": (reading(states="RRRR"), reading(states="RRRR")),
    "all ranks sleep": (reading(), reading()),
    "rank 0 waits for a child": (reading(line="download.wait()"), waiting()),
    "rank 0 waits for its GPU": (
        rank(groups=[group(10, name="nccl:0")], line="loss.item()"),
        queued(True),
    ),
    "all GPUs are in long kernels": (queued(False), queued(False)),
    "each rank works beside a collective that the other will come to": (
        queued(True, name="nccl:1", others=[group(10, name="nccl:2")]),
        queued(True, name="nccl:2", others=[group(10, name="nccl:1")]),
    ),
    "a rank is in a debugger": (
        rank((f"{scenes.PYTHON}/bdb.py", 1, "trace"), groups=[group(11, "all_reduce")]),
        waiting(),
    ),
    "a rank gives no stack": (scenes.SILENT, waiting()),
    "the ranks meet": (rank(c10d("init_process_group")),) * 2,
    "messages are under way": (rank(c10d("send"), peers=[1]), rank(c10d("recv"), peers=[0])),
    "the script has a long timeout": (queued(True), queued(False, timeout_s=7200)),
    "each look finds another collective": lambda second: [queued(True, second)] * 2,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_pause_is_never_ended(name):
    leader = Leader().trains(20, script=IN_MEMORY)
    assert leader.stands(HEALTHY[name], 700) is None
    assert 0 < leader.looks <= 70


@pytest.mark.parametrize(
    ("uuid", "percent", "is_ended"),
    [("GPU-0123456789", 35, False), ("GPU-0123456789", 0, True), ("GPU-of-another-job", 35, True)],
)
def test_a_gpu_that_uses_its_memory_is_only_late(uuid, percent, is_ended):
    leader = Leader().trains(20)
    sample = GpuSample(uuid=uuid, utilization_percent=100, memory_busy_percent=percent)
    leader.reports["b"] = replace(leader.reports["b"], gpus=GpuReadings(samples=(sample,)))
    assert bool(leader.stands(GPU_HANGS, 600)) is is_ended


def test_a_save_in_the_background_is_awaited():
    leader = Leader().trains(20)
    leader.change(0, script=replace(PLAIN, moves_data=True))
    assert leader.stands(STALLED, 300) is None
    leader.change(0, script=PLAIN)
    assert 50 <= leader.stands(STALLED, 300) <= 72


@pytest.mark.parametrize(
    ("step_s", "ranks", "least_s"),
    [
        (20.0, STALLED, 200),
        (0.1, [queued(True, size_bytes=10**10)] * 2, 400),
        (0.1, [queued(True, entered=1)] * 2, 150),
    ],
    ids=["long-steps", "large-collective", "first-collective"],
)
def test_the_limit_grows_with_what_the_wait_may_need(step_s, ranks, least_s):
    leader = Leader().trains(20, step_s=step_s)
    assert least_s <= leader.stands(ranks, 600) <= least_s + 2 * step_s + 15


def test_a_wait_that_has_ended_by_itself_raises_the_limit():
    leader = Leader().trains(20, script=IN_MEMORY)
    for step, lasts_s in enumerate((55, 120, 300), 21):
        assert leader.stands(STALLED, lasts_s) is None
        leader.trains(step, script=IN_MEMORY)


def test_steps_of_the_usual_length_are_never_looked_into():
    leader = Leader()
    for step in range(1, 9):
        assert leader.trains(step, step_s=40.0).stands(STALLED, 45) is None
    assert leader.looks == 0


@pytest.mark.parametrize(
    ("script", "saved_ago_s", "is_ended"),
    [
        (PLAIN, None, False),
        (PLAIN, 120, True),
        (PLAIN, 1200, False),
        (replace(PLAIN, resumption=Resumption.IGNORED_SAVE), 120, False),
        (IN_MEMORY, None, True),
        (replace(IN_MEMORY, copy_every_n_steps=20_000), None, False),
    ],
)
def test_only_a_restart_that_repeats_little_comes_early(script, saved_ago_s, is_ended):
    leader = Leader()
    if saved_ago_s:
        save = StoredSave(int((leader.wall_s + HOUR - saved_ago_s) * 1e9), 30_000)
        script = replace(script, save=save)
    leader.trains(36_000, for_s=HOUR, script=script)
    assert bool(leader.stands(GPU_HANGS, 600)) is is_ended
    assert bool(leader.looks) is is_ended


def test_a_limit_of_the_user_holds():
    leader = Leader(hang_limit_s=900).trains(20)
    assert 900 <= leader.stands(GPU_HANGS, 1000) <= 904
    assert (leader.cause.rank, leader.looks) == (1, 0)


@pytest.mark.parametrize("policy", RestartPolicy)
def test_a_wait_that_comes_again_at_the_same_step_is_left_to_the_script(policy):
    leader = Leader(policy=policy).trains(20)
    assert leader.stands(GPU_HANGS, 100)
    assert leader.trains(20, evaluating=True).stands(GPU_HANGS, 500) is None
    assert leader.trains(21).stands(GPU_HANGS, 100) is None, "and the next may take as long"


def test_a_run_without_restarts_is_not_ended_on_a_guess():
    leader = Leader(policy=RestartPolicy.COUNTED, max_restarts=0).trains(20)
    assert leader.stands(GPU_HANGS, 600) is None


def test_different_collectives_end_the_run_at_once():
    leader = Leader().trains(20)
    assert leader.stands([waiting("barrier"), waiting("broadcast")], 100)
    assert (leader.job().status, leader.cause.refusal) == (JobStatus.FAILED, "mismatch")
