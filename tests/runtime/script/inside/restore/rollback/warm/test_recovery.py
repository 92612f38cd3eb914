"""After a kill, no process of a loop restarts, and the run ends with torchrun's bits. In doubt, all ranks restart."""

import contextlib
import socket
from collections import Counter
from pathlib import Path

import pytest

from distroml.common.text.losses import NOT_IN_PLACE
from tests.launcher.launches import TORCHRUN
from tests.runtime.script.inside.fronts.loops import runs

pytestmark = pytest.mark.timeout(400)
SHAPES, HABITS = runs.SHAPES, Path(__file__).with_name("habits.py")
STEPPED = SHAPES.with_name("stepped.py")

WARM = {
    "across_functions": (SHAPES, "step:4 top:2 evaluation:2"),
    "persistent_workers": (SHAPES, "step:4 step:7"),
    "prefetcher": (SHAPES, "step:8 evaluation:2"),
    "flat": (SHAPES, "step:5 evaluation:2"),
    "three_levels": (SHAPES, "step:10 step:14"),
    "reshuffles": (SHAPES, "step:8"),
    "with_accelerate": (SHAPES, "step:5"),
    "begins_within_an_epoch": (STEPPED, "step:5 step:9"),
    "wrapped_persistent_loaders": (STEPPED, "step:8 step:14"),
    "sharded": (HABITS, "step:5 step:9"),
    "accumulates_without_resharding": (HABITS, "step:5 step:9"),
    "dies_in_backward_of_a_static_graph": (HABITS, "step:5 step:9"),
    "keeps_equal_initial_weights": (HABITS, "step:5 step:9"),
    "fails_in_a_rehearsal": (HABITS, "step:5"),
    "caches_a_small_sum": (HABITS, "step:5 step:9"),
}


@pytest.fixture(autouse=True)
def _programs(monkeypatch):
    monkeypatch.setattr(runs, "SHAPES", HABITS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "shape",
    [pytest.param(shape, marks=[pytest.mark.frameworks] * ("with_" in shape)) for shape in WARM],
)
def test_no_process_starts_after_a_kill(launch, tmp_path, shape):
    runs.SHAPES, kills = WARM[shape]
    outcome = runs.compare(launch, tmp_path, shape, kills, warm=True)
    assert outcome.starts == 0, outcome.said + outcome.excuses
    assert outcome.updates == sorted(set(outcome.updates))
    assert (
        "Traceback" not in outcome.said
    )  # a rank that could not stay would have printed its error


@pytest.mark.parametrize(
    ("program", "shape", "kills"),
    [
        pytest.param(
            SHAPES, "prefetcher", "step:8 step:13", marks=pytest.mark.integration, id="ddp"
        ),
        pytest.param(HABITS, "sharded", "step:5", marks=pytest.mark.slow, id="fsdp2"),
        pytest.param(
            HABITS,
            "dies_in_backward_of_a_static_graph",
            "step:5",
            marks=pytest.mark.slow,
            id="static-graph",
        ),
        pytest.param(
            SHAPES,
            "with_accelerate",
            "step:5",
            marks=[pytest.mark.slow, pytest.mark.frameworks],
            id="accelerate",
        ),
    ],
)
def test_in_place_takes_nothing_from_a_marked_loop(launch, tmp_path, program, shape, kills):
    runs.SHAPES = program
    outcome = runs.compare(launch, tmp_path, shape, kills, warm=True, more="--in-place")
    assert (outcome.starts, outcome.excuses) == (0, ""), outcome.said
    assert outcome.updates == sorted(set(outcome.updates))
    for words in (NOT_IN_PLACE, "despite --in-place", "all ranks restart", "Traceback"):
        assert words not in outcome.said


@pytest.mark.slow
def test_in_place_a_copy_of_weights_that_no_journal_holds_is_noticed(launch, tmp_path):
    shape = "keeps_unjournaled_weights"
    outcome = runs.compare(launch, tmp_path, shape, "step:5", warm=True, more="--in-place")
    assert "its setup keeps a tensor" in outcome.excuses


@pytest.mark.integration
def test_rehearsals_and_discarded_steps_leave_no_trace(launch, tmp_path):
    def traces(outcome):
        files = outcome.launch.folder.glob("lo*")
        return outcome.launch.out, {path.name: path.read_text() for path in files}

    calm = runs.run(launch, tmp_path, "prints_and_writes", by=TORCHRUN)
    outcome = runs.run(launch, tmp_path, "prints_and_writes", "step:5 step:9", warm=True)
    assert (outcome.starts, outcome.restarts) == (0, 2), outcome.said + outcome.excuses
    assert outcome.results == calm.results
    assert traces(outcome) == traces(calm)


@pytest.mark.slow
def test_a_loop_under_another_name_rehearses_the_top_of_its_epoch(launch, tmp_path):
    runs.SHAPES = SHAPES
    outcome = runs.compare(launch, tmp_path, "under_another_name", "step:8", warm=True)
    assert (outcome.starts, outcome.excuses) == (0, ""), outcome.said


@pytest.mark.slow
def test_a_compiled_loop_rehearses_its_steps(launch, tmp_path):
    outcome = runs.compare(launch, tmp_path, "compiled", "step:5", warm=True)
    assert (outcome.starts, outcome.excuses) == (0, ""), outcome.said


@pytest.mark.slow
def test_hybrid_sharding_rejoins_all_of_its_groups(launch, tmp_path):
    outcome = runs.compare(launch, tmp_path, "hybrid", "step:5 step:9", warm=True, ranks=4)
    assert outcome.starts == 0, outcome.said + outcome.excuses


@pytest.mark.slow
def test_steps_since_an_older_snapshot_are_repeated(launch, tmp_path):
    runs.SHAPES, every = SHAPES, {"DISTROML_SNAPSHOT_EVERY": "4"}
    outcome = runs.compare(launch, tmp_path, "prefetcher", "step:7 step:14", warm=True, **every)
    assert outcome.starts == 0, outcome.said + outcome.excuses
    assert len(outcome.updates) > len(set(outcome.updates))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "excuse"),
    [("keeps_initial_weights", "keeps a tensor"), ("keeps_initial_norm", "computes a number")],
)
def test_a_setup_that_keeps_stand_ins_is_not_used(launch, tmp_path, shape, excuse):
    outcome = runs.compare(launch, tmp_path, shape, "step:5 step:9", warm=True)
    assert f"its setup {excuse}" in outcome.excuses
    assert outcome.updates == sorted(set(outcome.updates))


@pytest.mark.slow
def test_a_marked_loop_before_the_training_is_given_as_the_reason_for_a_restart(launch, tmp_path):
    runs.SHAPES = SHAPES
    outcome = runs.compare(launch, tmp_path, "evaluates_first", "step:8", warm=True)
    assert "left a marked loop before its training" in outcome.excuses


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "reason"),
    [
        ("caches_a_large_sum", "its warm process cannot continue"),
        ("fails_after_a_discarded_step", "steps must follow each other"),
    ],
)
def test_all_ranks_restart_from_the_same_snapshot_if_hidden_state_shows(
    launch, tmp_path, shape, reason
):
    outcome = runs.compare(launch, tmp_path, shape, "step:5", warm=True, restarts=2)
    assert reason in outcome.launch.story
    assert outcome.starts == 2
    assert outcome.updates == sorted(set(outcome.updates))


@pytest.mark.slow
def test_no_process_trains_on_from_damaged_weights(launch, tmp_path):
    outcome = runs.compare(
        launch, tmp_path, "damages_its_snapshot", "step:5", warm=True, restarts=2
    )
    assert "did not take their state back unchanged" in " ".join(outcome.launch.story.split())
    assert "no snapshot in memory is whole" in outcome.said


@pytest.mark.slow
def test_a_service_hears_of_no_step_that_is_rehearsed_or_discarded(launch, tmp_path):
    with socket.create_server(("127.0.0.1", 0), backlog=200) as service:
        port = str(service.getsockname()[1])
        outcome = runs.run(
            launch, tmp_path, "reports_to_a_service", "step:5", warm=True, SERVICE=port
        )
        heard = Counter()
        service.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                with service.accept()[0] as connection:
                    heard[connection.recv(100).decode()] += 1
    assert len(outcome.results) == 2
    assert heard == {f"{rank} {step}": 1 + (step == 5) for rank in (0, 1) for step in range(14)}


@pytest.mark.slow
def test_a_bug_ends_the_run_and_all_held_processes(launch, tmp_path):
    outcome = runs.run(launch, tmp_path, "has_a_bug", "step:5", warm=True, code=1)
    assert "ZeroDivisionError" in outcome.launch.story
    assert outcome.launch.leftovers() == []
