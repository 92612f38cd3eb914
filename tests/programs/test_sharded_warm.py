"""Under ``distroml-run``, torchtitan keeps its processes through kills, and its files are torchrun's."""

from __future__ import annotations

import os
import re
import shlex
import signal

import pytest

from tests.launcher.conftest import launch  # noqa: F401
from tests.launcher.launches import until
from tests.programs.catalog import SAVE_EVERY, SHARDED
from tests.programs.outputs import described
from tests.programs.runs import under_torchrun, with_holds
from tests.runtime.script.inside.fronts.loops.runs import has_rehearsed
from tests.scripts.runs import PATIENCE_S, RANKS

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(4 * PATIENCE_S)]

HOLDS = {1: SAVE_EVERY + 2, 0: SAVE_EVERY + 4}
"""The first kill leaves rank 0 a survivor, and the second, in the last step, a process that has rehearsed."""
RESTARTS = "all ranks restart|cannot continue|cannot stay|differs"


async def test_no_process_of_torchtitan_starts_after_a_kill(folder, launch):  # noqa: F811
    program = SHARDED["torchtitan"]
    expected = await under_torchrun(program, folder / "torchrun")
    variables = {"DISTROML_SNAPSHOT_EVERY": str(SAVE_EVERY), "DISTROML_REHEARSE_AFTER": "0"}
    variables |= with_holds(program, folder, HOLDS)
    words = shlex.join(program.arguments(nodes=1, ranks_per_node=RANKS))
    line = f"--nproc-per-node {RANKS} --in-place {words} --comm.train_timeout_seconds 1000"
    run = launch(line, "", env=variables, cwd=folder / "code")

    def held(rank):
        assert run.process.poll() is None, run.err
        assert not re.search(RESTARTS, run.story), run.err
        return (found := [*folder.glob(f"{rank}-*.*")]) and has_rehearsed(run) and found[0]

    for rank in HOLDS:
        pid = int(until(lambda rank=rank: held(rank), PATIENCE_S).suffix[1:])
        assert all(worker["standby"].get("is_warm") for worker in run.job()["workers"]), run.err
        os.kill(pid, signal.SIGKILL)
    run.exits(0)

    assert len(re.findall(r"the resume from step \d+ is checked", run.err)) == len(HOLDS), run.err
    assert not re.search(RESTARTS, run.err), run.err
    assert described(folder / "code" / "out") == expected
