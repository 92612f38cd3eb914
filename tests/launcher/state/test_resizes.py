"""A marked loop continues from its state directory on other numbers of ranks."""

import functools
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
import torch

from tests.launcher.launches import TIMEOUT_S, TORCHRUN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = Path(__file__).with_name("resized.py")
ROUNDING = 1e-5
SAME = "each step has the same 24 samples as before"


def steps_in(output):
    """Return the rate and the samples of each step."""
    rates, samples = {}, defaultdict(set)
    for step, rate, numbers in re.findall(r"step (\d+) ([\d.]+) ([\d ]+)\n", output):
        rates[int(step)] = float(rate)
        samples[int(step)] |= {*map(int, numbers.split())}
    return {step: (rates[step], samples[step]) for step in rates}


@pytest.fixture(scope="session")
def unbroken(tmp_path_factory):
    """Return a function that gives the steps and the weights of a shape under torchrun, on two ranks."""

    @functools.cache
    def run(shape=""):
        folder = tmp_path_factory.mktemp("torchrun")
        words = [sys.executable, "-m", TORCHRUN, "--standalone", "--nproc-per-node=2", PROGRAM]
        output = subprocess.check_output(words + shape.split(), cwd=folder, text=True, timeout=TIMEOUT_S)  # fmt: skip
        return steps_in(output), torch.load(folder / "weights.pt")

    return run


class Days:
    """Runs of one shape that share a state directory."""

    def __init__(self, launch, folder):
        self._launch, self._folder, self.steps = launch, folder, {}

    def run(self, shape, ranks, options="", code=0, **variables):
        line = f"--no-standby --state-dir state --accept-changes --nproc-per-node {ranks} {options}"
        line += " --max-restarts 0" * ("KILL" not in variables)
        settings = {"DISTROML_SNAPSHOT_EVERY": 1, "OMP_NUM_THREADS": 1, **variables}
        environment = {name: str(value) for name, value in settings.items()}
        run = self._launch(f"{line} {PROGRAM} {shape}", "", env=environment, cwd=self._folder)
        run.exits(1 if "FAIL" in variables else code)
        new = steps_in(run.out)
        assert code or min(new) == max(self.steps, default=1), run.err
        self.steps |= new
        return run.err

    def end_like(self, steps, weights, tolerance=ROUNDING):
        assert self.steps == steps
        assert (torch.load(self._folder / "weights.pt") - weights).abs().max() <= tolerance


@pytest.fixture
def days(launch, tmp_path):
    (tmp_path / "work").mkdir()
    return Days(launch, tmp_path / "work")


@pytest.mark.parametrize(
    ("model", "ranks"),
    [("fsdp", (3, 2, 1)), ("hsdp", (4, 3, 2)), ("tp", (2, 3, 1)), ("2d", (4, 3, 2))],
)
def test_sharded_weights_and_moments_agree_with_an_unbroken_run(days, unbroken, model, ranks):
    days.run(f"model={model}", ranks[0], FAIL=6)
    assert SAME in days.run(f"model={model}", ranks[1], FAIL=22)
    assert SAME in days.run(f"model={model}", ranks[2])
    days.end_like(*unbroken())


@pytest.mark.parametrize("shape", ["loop=steps workers=2", "loop=generator", "loop=held"])
def test_each_kind_of_loop_goes_on_with_the_same_samples_also_after_a_kill(days, unbroken, shape):
    days.run(shape, 1, FAIL=14)
    assert SAME in days.run(shape, 2, KILL=16, FAIL=21)
    assert SAME in days.run(shape, 1)
    days.end_like(*unbroken())


def test_a_stream_goes_on_with_the_same_samples(days, unbroken):
    days.run("data=stream", 2, FAIL=14)
    assert SAME in days.run("data=stream", 1)
    days.end_like(*unbroken("data=stream"))


@pytest.mark.parametrize("shape", ["batch=fixed", "batch=fixed rate=own"])
def test_wider_batches_keep_the_samples_the_rates_and_the_steps(days, unbroken, shape):
    days.run(shape, 2, FAIL=8)
    assert SAME in days.run(shape, 1, "--keep-batch-of 2", KILL=12, FAIL=18)
    days.run(shape, 1, "--keep-batch-of 2")
    days.end_like(*unbroken())


def test_another_global_batch_is_named_and_has_each_sample_once(days):
    days.run("batch=fixed", 2, FAIL=6)
    said = days.run("batch=fixed", 1)
    assert "falls from 24 to 12 samples, and the epoch goes on at the same sample" in said
    assert sorted(at for step in range(1, 16) for at in days.steps[step][1]) == [*range(240)]
    assert len(days.steps) == 55
    assert days.steps[6][0] == pytest.approx(0.005 * (1 - 10 / 60), abs=1e-6)


def test_other_samples_are_named(days):
    days.run("data=blocks", 2, FAIL=6)
    assert "each step has 24 samples as before, but others" in days.run("data=blocks", 1)


def test_a_position_of_each_rank_and_its_duplicates_are_named(days):
    days.run("loop=strided", 2, FAIL=6)
    said = days.run("loop=strided", 3)
    assert "each of the 2 ranks had its own" in said
    assert "'position'" in said
    assert "ranks get duplicates" in said


def test_the_old_number_of_ranks_keeps_its_bits_if_the_others_have_made_no_step(days, unbroken):
    days.run("", 2, FAIL=8)
    days.run("", 1, FAIL=8)
    days.run("", 2)
    days.end_like(*unbroken(), tolerance=0)


def test_what_cannot_be_divided_anew_is_refused_and_stays(days):
    days.run("model=fsdp1", 2, FAIL=8)
    assert "is sharded by FSDP1" in days.run("model=fsdp1", 1, code=1)
    days.run("model=fsdp1", 2)
