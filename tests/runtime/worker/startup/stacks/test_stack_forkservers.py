"""Starters share the forkserver of a stack where they may, and idle forkservers end."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from pathlib import Path
from typing import BinaryIO

import pytest
from msgspec.structs import replace

from distroml.errors import Unavailable
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.worker.startup.stacks import client
from distroml.runtime.worker.startup.stacks.client import StackClient, sharing_of
from distroml.runtime.worker.startup.stacks.registry import MAX_IDLE, Entry
from distroml.runtime.workspace.stack import Stack
from distroml.spec import JobSpec
from tests.consensus.live import until

WITHOUT_IMPORTS = f"""
import sys, {client.SERVER} as server
del sys.argv[1:4]
server.preload = str
server.main()
"""


@pytest.fixture
def plan(tmp_path: Path) -> WorkerPlan:
    unused = dict.fromkeys(("host", "store_dir", "control_path", "log_path"), "")
    places = {"run_dir": str(tmp_path), "environments_dir": str(tmp_path / "environments")}
    return WorkerPlan(job_id="j", run_id="r", worker=1, node="a", spec=JobSpec(), **unused | places)


def test_workers_share_a_forkserver_only_if_they_share_mounts_and_limits(plan: WorkerPlan) -> None:
    def shares(one: WorkerPlan, stack: Stack) -> list[bool]:
        others = (replace(one, worker=2), replace(one, worker=2, run_id="other"))
        return [sharing_of(other, stack) == sharing_of(one, stack) for other in others]

    assert shares(plan, Stack()) == [True, True]
    assert shares(plan, Stack(prefix=("enter",))) == [True, False]
    assert shares(replace(plan, sandbox=object()), Stack()) == [True, False]
    assert shares(replace(plan, cgroups=("limited",)), Stack()) == [False, False]


def test_forkserver_is_launched_only_if_none_lives_and_stale_files_go(tmp_path: Path) -> None:
    directory, launched, living = tmp_path / ("long" * 40), [], contextlib.ExitStack()

    def launch(listener: socket.socket, log: BinaryIO) -> None:
        launched.append(Path(log.name).stem)
        for inherited in (listener, log):
            living.callback(os.close, os.dup(inherited.fileno()))

    for names in ("aba", "a"):
        with living:
            for name in names:
                Entry(directory / name).connect(launch, lambda: None).close()
    assert launched == ["a", "b", "a"]
    assert sorted(os.listdir(directory)) == ["a.log", "a.sock", "lock"]


def test_only_recently_used_forkservers_may_stay_idle(tmp_path: Path) -> None:
    entries = [Entry(tmp_path / str(number)) for number in range(MAX_IDLE + 1)]
    for entry in entries:
        entry.set_idle(True)
    assert [entry.may_stay_idle() for entry in entries] == [False, *[True] * MAX_IDLE]


def test_a_forkserver_that_crashes_is_quoted_and_the_job_may_be_retried(plan: WorkerPlan) -> None:
    crashing = Stack(prefix=("sh", "-c", "echo Illegal instruction"))
    with pytest.raises(Unavailable, match=r"on node 'a' ended .*: Illegal instruction"):
        StackClient(plan, crashing).reserve(lambda: None)


@pytest.mark.slow
def test_a_version_that_was_installed_over_the_node_gives_no_worker(
    plan: WorkerPlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "WORKER_PROTOCOL", client.WORKER_PROTOCOL - 1)
    with pytest.raises(Unavailable, match="restart the node"):
        StackClient(plan, Stack()).reserve(lambda: None)


@pytest.mark.slow
async def test_forkserver_exits_after_its_idle_timeout(
    plan: WorkerPlan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "RUN_IDLE_S", 0.1)
    ended = tmp_path / "ended"
    prefix = ("sh", "-c", '"$@" && touch "$0"', str(ended), sys.executable, "-c", WITHOUT_IMPORTS)
    starter = StackClient(plan, Stack(prefix=prefix))
    starter.reserve(lambda: None)
    starter._connection.close()
    await until(ended.exists, "the forkserver to end", 60)
