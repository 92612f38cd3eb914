import functools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.launcher.launches import TIMEOUT_S, TORCHRUN

PROGRAM = Path(__file__).with_name("program.py")
UPDATES = 40


def results_in(*outputs):
    return sorted(re.findall(r"result \d \w+", "".join(outputs)))


def updates_in(*outputs):
    return [int(number) for number in re.findall(r"update (\d+)\.", "".join(outputs))]


def undisturbed_results(folder):
    """Return the results of the plain loop under torchrun."""
    output = subprocess.check_output(
        [sys.executable, "-m", TORCHRUN, "--standalone", "--nproc-per-node=2", PROGRAM, "plain"],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        text=True,
        timeout=TIMEOUT_S,
    )
    assert len(results_in(output)) == 2
    return results_in(output)


@pytest.fixture(scope="session")
def expected(tmp_path_factory):
    """Return a function that gives the ``undisturbed_results``, which are computed once."""
    return functools.cache(lambda: undisturbed_results(tmp_path_factory.mktemp("torchrun")))


class Chain:
    """Runs of ``program.py`` that share a state directory and a working directory."""

    def __init__(self, launch, folder):
        self._launch, self.runs = launch, []
        self.state, self.work = folder / "state", folder / "work"
        self.work.mkdir()
        self.place = str(self.state)

    def start(self, loop="marked", options="--nproc-per-node 2", **settings):
        line = f"--no-standby --state-dir {self.place} {options} {PROGRAM} {loop}"
        # Without a request, there is a snapshot only after the first step and then rarely.
        variables = {"DISTROML_SNAPSHOT_EVERY": 7, "OMP_NUM_THREADS": 1, **settings}
        environment = {name: str(value) for name, value in variables.items()}
        self.runs.append(self._launch(line, "", env=environment, cwd=self.work))
        return self.runs[-1]

    @property
    def updates(self):
        return updates_in(*(run.out for run in self.runs))

    def finish(self, expected, *words, **settings):
        """Run the command once more, and check that it ends like an undisturbed run."""
        run = self.start(*words, **settings)
        run.exits(0)
        assert results_in(run.out) == expected(), run.err
        assert (self.work / "log.txt").read_text().split() == [*map(str, range(1, UPDATES + 1))]
        return run


@pytest.fixture
def chain(launch, tmp_path):
    return Chain(launch, tmp_path)
