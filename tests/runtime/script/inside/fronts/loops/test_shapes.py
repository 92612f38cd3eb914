"""Each shape of loop ends with torchrun's bits: from memory, or after saying what is not protected."""

import pytest

from tests.runtime.script.inside.fronts.loops.runs import compare, run

pytestmark = pytest.mark.timeout(300)

PROTECTED = {
    "across_functions": "step:4 top:1 evaluation:1",
    "persistent_workers": "step:4 evaluation:1 step:6",
    "prefetcher": "step:8 step:11 evaluation:2",
    "resumes_by_itself": "evaluation:0 step:9 evaluation:2",
    "evaluates_first": "step:8 evaluation:2",
    "flat": "step:3 evaluation:2",
    "generator": "step:6 step:15",
    "cycle": "step:4 step:14",
    "while_loop": "step:3 step:14",
    "reads_in_its_steps": "step:3 step:14",
    "while_over_epochs": "step:8 evaluation:1",
    "three_levels": "step:10 evaluation:2 step:12",
    "counter_object": "step:6 evaluation:1 step:12",
    "counting_generator": "evaluation:0 step:6 step:14",
    "behind_a_method": "step:3 step:6 evaluation:1",
    "made_in_first_step": "step:3 step:14",
    "skips_to_its_save": "step:8",
    "caches_its_samples": "step:8 step:15",
    "one_pass_for_all_epochs": "step:6 step:9 evaluation:1",
    "makes_a_bar_at_its_top": "step:6 step:14",
    "evaluation_makes_objects": "step:8 evaluation:1 step:14",
    "reshuffles": "step:8",
    "stateful_loader": "step:8",
    "with_accelerate": "step:4",
    "with_fabric": "step:8",
}
UNPROTECTED = {
    "unmarked_epochs": "only the first round of the loop at shapes.py:",
    "counts_remaining_epochs": "is from another round",
    "counted_outside": "put enumerate inside of distroml.batches",
    "one_iterator_for_all_epochs": "wrap the iterator in distroml.batches where the script makes it",
    "fetches_before_backward": "between a forward and a backward pass",
    "uneven": "under Join",
    "simulates": "'simulates().world.position' has changed during training",
}


def marks_of(shape, number):
    tier = pytest.mark.slow if number else pytest.mark.integration
    return [tier, pytest.mark.frameworks] if shape.startswith(("with_", "stateful")) else [tier]


@pytest.mark.parametrize(
    "shape",
    [pytest.param(shape, marks=marks_of(shape, number)) for number, shape in enumerate(PROTECTED)],
)
def test_a_kill_costs_no_finished_step(launch, tmp_path, shape):
    outcome = compare(launch, tmp_path, shape, PROTECTED[shape])
    assert outcome.updates == sorted(set(outcome.updates)), outcome.said
    assert "snapshots protect 'trainer.model', " in outcome.said
    assert "differs" not in outcome.said


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["across_functions", "prefetcher", "generator"])
def test_a_resume_late_in_an_epoch_loads_few_samples(launch, tmp_path, shape):
    step = 130 if shape == "across_functions" else 270
    outcome = compare(launch, tmp_path, shape, f"step:{step}", BATCHES="150")
    assert outcome.loads_before_an_update(start=1) <= 12


@pytest.mark.slow
def test_a_repeated_round_does_not_pass_in_silence(launch, tmp_path):
    said = run(launch, tmp_path, "miscounts_after_a_restart", "step:12", ranks=1).said
    assert "has gone on with 1 instead of 2" in said
    assert "differs from the lost run: on rank 0, item 3 of the iterable" in said


@pytest.mark.slow
@pytest.mark.parametrize("shape", UNPROTECTED)
def test_what_is_not_protected_is_named_and_ends_right(launch, tmp_path, shape):
    said = compare(launch, tmp_path, shape, "step:9").said
    assert UNPROTECTED[shape] in said
    assert said.count("takes no snapshots") <= 1
    assert (
        shape not in ("simulates", "counted_outside", "uneven") or "snapshots protect" not in said
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "repeated"),
    [("under_another_name", 0), ("steps_within_numbers", 0), ("only_numbers", 8)],
)
def test_what_runs_inside_decides_whether_numbers_are_marked(launch, tmp_path, shape, repeated):
    outcome = compare(launch, tmp_path, shape, "step:8")
    assert len(outcome.updates) - len(set(outcome.updates)) == repeated, outcome.said
    assert ("comes from memory" in outcome.said) == (not repeated)
    assert "differs" not in outcome.said


@pytest.mark.slow
@pytest.mark.frameworks
def test_accelerate_in_place_gives_way_to_a_marked_loop_and_to_its_snapshot(launch, tmp_path):
    options = f"--in-place --state-dir {tmp_path / 'state'}"
    outcome = compare(launch, tmp_path, "with_accelerate", "step:4", more=options)
    assert outcome.updates == sorted(set(outcome.updates)), outcome.said
    assert "differs" not in outcome.said
