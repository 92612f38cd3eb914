"""The terminal says what a resume has repeated and names any difference, which costs the run nothing."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

PROGRAM = Path(__file__).with_name("program.py")
EVERYTHING = "the last batch, 1 batch of step 8 and the weights after the next step on all ranks"
HIDDEN = "state that DistroML cannot see, or may never repeat. The run goes on."


def run(launch, loop, hidden, every):
    """Kill step 9, after snapshots of steps 1, 4 and 7 or of all. Return what was said, and the steps that were made."""
    line = f"--nproc-per-node 2 --max-restarts 3 --no-standby {PROGRAM} {loop} {hidden} 9"
    one = launch(line, "", env={"DISTROML_SNAPSHOT_EVERY": str(every)})
    one.exits(0)
    return one.err, [*map(int, re.findall(r"step (\d+)", one.out))]


def verdict(launch, loop, hidden, every):
    said, steps = run(launch, loop, hidden, every)
    resumed = 8 if every == 1 else 7
    assert steps == [*range(1, 9), *range(resumed + 1, 13)], said
    (line,) = re.findall(rf"distroml: the resume from step {resumed} (.*)", said)
    return line


@pytest.mark.integration("batches-3")
@pytest.mark.parametrize(
    ("loop", "every", "checked"),
    [
        pytest.param("batches", 3, EVERYTHING, id="batches-3"),
        pytest.param(
            "batches", 1, "the last batch and 1 batch of step 9 on all ranks", id="batches-1"
        ),
        pytest.param("steps", 3, EVERYTHING, id="steps-3"),
        pytest.param("range", 3, "the weights after the next step on all ranks", id="range-3"),
    ],
)
def test_an_ordinary_script_is_told_what_was_checked(launch, loop, every, checked):
    assert verdict(launch, loop, "nothing", every) == f"is checked; the same as before: {checked}"


@pytest.mark.slow
def test_it_is_said_when_nothing_could_be_compared(launch):
    line = verdict(launch, "range", "counter", 1)
    assert line == "is not checked, since nothing could be compared"


NAMED = {
    "counter": r"on rank 1, 'model.bias' of the weights after step 8; the same as before: the last batch and 1 batch",
    "samples": r"on rank 1, batch 1 of the iterable of line \d+ \(in \[1\]\[0\]\['input'\]\), the last before",
    "sampler": r"on rank 0 \(also on rank 1\), .*batch 1 of the iterable of line \d+ \(in \[1\]\[0\]\['label'\]",
    "stream": r"on rank 0 \(also on rank 1\), .*batch 1 of the iterable of line \d+ \(in \[1\]\[0\]\['input'\]",
    "epochs": r"on rank 0 \(also on rank 1\), item 2 of the iterable of line \d+; the same as before",
}


@pytest.mark.integration("sampler")
@pytest.mark.parametrize("hidden", NAMED)
def test_a_difference_is_named_and_the_run_goes_on_from_its_snapshot(launch, hidden):
    line = verdict(launch, "batches", hidden, 3)
    assert re.match(f"differs from the lost run: {NAMED[hidden]}", line), line
    assert line.endswith(HIDDEN)


@pytest.mark.slow
def test_steps_names_other_samples_and_goes_on(launch):
    line = verdict(launch, "steps", "samples", 1)
    assert "on rank 1, batch 2 of the training loader (in ['input']), the last before" in line


@pytest.mark.slow
def test_steps_still_prefers_the_scripts_own_state_to_another_order_of_samples(launch):
    said, steps = run(launch, "steps", "sampler", 3)
    assert "another order of samples" in said
    assert steps == [*range(1, 9), *range(1, 13)]
