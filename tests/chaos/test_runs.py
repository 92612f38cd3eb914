"""Whole runs of the chaos harness. They judge times, so ``make test-chaos`` and builds run nothing beside them."""

import signal
import subprocess
import sys

import pytest

from chaos import network

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

RUNS = {
    "new-seed": "--seed fresh --duration 60",
    "fixed-seed": "--seed 1250 --duration 60",
    "silent-faults": "--seed 2635 --duration 25 --faults health,worker-kill --scripts none",
    "pools": "--seed 56 --duration 20 --faults pool,worker-kill",
}
LAUNCHER_SEEDS = "2,56,47,75,17"
"""A pair that loses its endpoint, a run that torchrun plays too, an outage with a spare, a script that starts over, and rehearsals."""
FILES_SEEDS = "8,52,16,4,9,30,13"
"""A rehearsal without a failure, a warm recovery on a tight disk, two kills with a rotation by ``rm``, SIGTERM with
``--state-dir``, a kill in a save on a tight disk, and an unmarked script without and with a kill."""


@pytest.fixture
def chaos(pytestconfig):
    """Return a function that runs the harness, whose output names the seed, and returns its exit code."""

    def run(arguments: str) -> int:
        command = [sys.executable, "-m", "chaos", *arguments.split()]
        with subprocess.Popen(command, cwd=pytestconfig.rootpath) as process:
            try:
                return process.wait()
            finally:
                process.send_signal(signal.SIGINT)  # the harness then removes what it has started
                process.wait()

    return run


def test_known_faults_are_caught(chaos):
    assert chaos("mutants --short") == 0


@pytest.mark.parametrize("name", RUNS)
def test_no_promise_is_broken(chaos, name):
    assert chaos(f"run {RUNS[name]}") == 0


@pytest.mark.skipif(bool(network.missing_for_namespaces()), reason="needs network namespaces")
def test_the_launcher_breaks_no_promise(chaos):
    assert chaos(f"launcher --seed {LAUNCHER_SEEDS}") == 0


@pytest.mark.skipif(bool(network.missing_for_namespaces()), reason="needs network namespaces")
def test_no_ending_loses_the_work(chaos):
    """Seed 5 ends a run on two hosts by Ctrl-C, by a kill of everything, and on a full disk."""
    assert chaos("launcher --endings --seed 5") == 0


@pytest.mark.skipif(bool(network.missing_for_namespaces()), reason="needs network namespaces")
def test_no_change_of_size_loses_the_work(chaos):
    """Seed 3 grows an FSDP2 run with a kill at its last step, loses the first host, and takes that back."""
    assert chaos("launcher --resizes --seed 3") == 0


@pytest.mark.frameworks
def test_no_file_comes_to_harm(chaos):
    assert chaos(f"files --seed {FILES_SEEDS}") == 0


def test_a_continued_run_does_what_its_command_says(chaos):
    """Seed 18 continues a copy with a renewed token, a state that lacks its packs, and rates from all three sources."""
    assert chaos("changes --seed 18") == 0
