"""Under ``--in-place``, a standby process that has rehearsed replaces a framework's rank, or else costs no step."""

import os
import re
import signal

import pytest

from tests.launcher.launches import OURS, TORCHRUN, until
from tests.launcher.state.conftest import results_in
from tests.launcher.state.test_frameworks import program_of

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]
WARMING_S = 300
"""Four processes import a framework at once, under guards that double the time of that."""
WARM = "a standby process has rehearsed, and is warm"
TAKES_OVER = "the standby process that has rehearsed takes over"
NONE = "no standby process rehearses: "


class Run:
    """A run of a framework's program on two ranks, in which rank 1 awaits a kill after each of ``updates``."""

    def __init__(self, launch, framework, updates, **variables):
        self._launch, self._framework, self._kills = launch, framework, 0
        self._variables = variables | {"OMP_NUM_THREADS": "1"}
        places = " ".join(f"1:{update}" for update in updates)
        self.ours = self._start(
            f"--in-place --max-restarts {len(updates)}",
            OURS,
            {"AWAITS_KILL": places, "DISTROML_REHEARSE_AFTER": "0"},
        )

    def _start(self, options, by, variables):
        line = f"--standalone --nproc-per-node 2 {options} {program_of(self._framework)}"
        return self._launch(line, "", by=by, env=self._variables | variables)

    def log(self):
        """Return what the worker of rank 1 has logged."""
        return "".join(log for log in self.ours.worker_logs() if "update 1." not in log)

    def kill_after(self, text, times=1):
        self._kills += 1
        self.ours.prints("awaits its kill", self._kills)
        until(lambda: self.log().count(text) >= times, WARMING_S)
        os.kill(int(re.findall(r"process (\d+) awaits", self.ours.out)[-1]), signal.SIGKILL)

    def ends_like_torchrun(self):
        """Check the weights and files, and that rank 0 has kept its process."""
        from tests.runtime.script.inside.fronts.frameworks import outcomes
        from tests.runtime.script.inside.fronts.frameworks.trainer.outcomes import outcome

        self.ours.exits(0)
        (calm := self._start("", TORCHRUN, {})).exits(0)
        assert results_in(self.ours.out) == results_in(calm.out) != []
        assert len({*re.findall(r"process (\d+) has come", self.ours.out)}) == 1
        files_in = outcome if self._framework == "trainer" else outcomes.files_in
        assert files_in(self.ours.folder) == files_in(calm.folder)


@pytest.mark.parametrize(
    "framework",
    [
        pytest.param("trainer", marks=pytest.mark.integration),
        pytest.param("lightning", marks=pytest.mark.slow),
        pytest.param("accelerate", marks=pytest.mark.slow),
    ],
)
def test_a_warm_process_takes_over_twice_in_a_row(launch, framework):
    # Accelerate would save generators that its program never seeds.
    run = Run(launch, framework, [5, 14], **({"SAVE": "6"} if framework == "trainer" else {}))
    run.kill_after(WARM)
    run.ours.prints("awaits its kill", 2)
    assert TAKES_OVER in run.log()
    run.kill_after(WARM, times=2)
    until(lambda: run.log().count(TAKES_OVER) == 2)
    run.ends_like_torchrun()


@pytest.mark.slow
def test_a_rehearsal_that_fails_leaves_the_recovery_to_a_new_process(launch):
    run = Run(launch, "trainer", [5], HABIT="needs a callback")
    run.kill_after(f"{NONE}its training_step fails without its callbacks")
    run.ends_like_torchrun()


@pytest.mark.slow
def test_a_warm_process_that_differs_steps_aside_and_uses_up_no_restart(launch):
    run = Run(launch, "trainer", [6], HABIT="hidden state")
    run.kill_after(WARM)
    run.ends_like_torchrun()
    assert "leaves its place to a new one: after step 5 the new process" in run.ours.story
