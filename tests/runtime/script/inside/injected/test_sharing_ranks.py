"""A launcher in a shell script is replaced only if its ranks are the job's workers."""

import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from distroml.runtime.script.inside.injected import launchers, line


@pytest.mark.parametrize("is_newcomer", [False, True])
@pytest.mark.parametrize(
    ("nodes", "per_node", "is_replaced"),
    [(1, 2, True), (1, 1, False), (1, 8, False), (2, 1, False), (2, 4, False)],
)
def test_which_launchers_of_two_workers_become_ranks(
    monkeypatch, tmp_path, is_newcomer, nodes, per_node, is_replaced
):
    monkeypatch.setenv("JAX_PROCESS_ID", "1")
    monkeypatch.setenv("JAX_NUM_PROCESSES", "2")
    monkeypatch.setenv(line.DIRECTORY, str(tmp_path))
    if is_newcomer:
        monkeypatch.setenv(line.AMONG_SURVIVORS, "1")
    monkeypatch.setattr(launchers, "_agree", Mock(return_value=launchers._AGREED))
    monkeypatch.setattr(launchers, "_become_rank", become_rank := Mock())
    launchers.share_ranks(["python", "t.py"], (nodes, nodes), per_node)
    assert become_rank.called == is_replaced


@pytest.mark.integration
@pytest.mark.parametrize(
    ("setting", "is_sweep"),
    [
        ("export SEED=$RANK", True),
        ("mkdir run-$RANK; cd run-$RANK", True),
        ("export SEED=7 DATA=$PWD/data MASTER_PORT=2950$RANK", False),
    ],
)
def test_workers_that_set_different_variables_run_a_sweep(tmp_path, setting, is_sweep):
    program = f"import {launchers.__name__} as one; print(one.digest_of_changes())"

    def digest_on(rank):
        (folder := tmp_path / rank).mkdir()
        own = {"RANK": rank, "LOCAL_RANK": rank, "PWD": str(folder), line.DIRECTORY: str(folder)}
        command = ["sh", "-ec", f'{setting}; "$@"; true', "sh", sys.executable, "-c", program]
        return subprocess.check_output(command, cwd=folder, env=os.environ | own, timeout=60)

    assert (digest_on("0") != digest_on("1")) == is_sweep
