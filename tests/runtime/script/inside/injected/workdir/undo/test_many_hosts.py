"""When every rank writes files into a shared folder, a recovery costs an ordinary rank no more file calls among many than among few."""

import multiprocessing
import os
import statistics
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.injected.workdir.undo import repeats, segments
from distroml.spec import FEW_HOSTS
from tests.runtime.script.inside.injected.workdir.undo.starts import KILLED, Run
from tests.runtime.script.inside.injected.workdir.undo.test_rollback import append, save

pytestmark = pytest.mark.integration
STEPS, KILL = 6, "step 3"


def script(run, start):
    rank, calls = run.rank_info.rank, []

    def count(_frame, event, function):
        if event == "c_call" and function.__module__ in ("posix", "_io"):
            calls.append(function.__name__)

    sys.setprofile(count)
    for step in start.steps(STEPS):
        append(f"rank{rank}.log", step)
        append("all.log", f"{rank} {step}")
        save(start, f"step{step}-rank{rank}.pt", step)
        if step:
            os.remove(f"step{step - 1}-rank{rank}.pt")
        run.agree(True, all)
    sys.setprofile(None)
    with callers.Unseen():
        # The descriptors of this test's own pipes are as many as the ranks.
        Path(run.directory, "calls").write_text(str(len(calls) - calls.count("fstat")))


def agree(links, is_first, value, combine):
    if not is_first:
        links[0].send(value)
        return links[0].recv()
    value = combine([value, *(link.recv() for link in links)])
    for link in links:
        link.send(value)
    return value


def hosts_in(place, count):
    (place / "state").mkdir(parents=True)
    pipes, runs = [multiprocessing.Pipe() for _ in range(1, count)], []
    for rank in range(count):
        run = Run(
            place / f"host{rank}",
            lambda start, rank=rank: script(runs[rank], start),
            folder=place / "folder",
        )
        links = [pipes[rank - 1][1]] if rank else [first for first, _ in pipes]
        run.state, run.agree = place / "state", partial(agree, links, not rank)
        run.rank_info = SimpleNamespace(rank=rank, nodes=tuple(range(count)))
        runs.append(run)
    return runs


def start_all(runs, *kills):
    for run in runs:
        run.prepare()
    pids = [run.fork(*kills) for run in runs]
    return {run.wait(pid) for run, pid in zip(runs, pids, strict=True)}


def calls_of_a_recovery(place, count, is_continued):
    runs = hosts_in(place, count)
    assert start_all(runs, KILL) == {KILLED}
    for run in runs if is_continued else ():
        run.end_launch()
    assert start_all(runs) == {0}, {run.said for run in runs}
    files = runs[0].files
    assert sorted(files.pop("all.log").decode().splitlines()) == sorted(
        f"{rank} {step}" for rank in range(count) for step in range(STEPS)
    )
    for rank in range(count):
        assert files.pop(f"rank{rank}.log").split() == [b"%d" % step for step in range(STEPS)]
    assert set(files) == {f"step{STEPS - 1}-rank{rank}.pt" for rank in range(count)}
    return statistics.median(int(Path(run.directory, "calls").read_text()) for run in runs)


@pytest.mark.parametrize("is_continued", [False, True], ids=["rollback", "continuation"])
def test_an_ordinary_ranks_file_calls_do_not_grow(tmp_path, monkeypatch, is_continued):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "many")
    monkeypatch.setattr(repeats, "MAX_CHECKED", FEW_HOSTS)
    few, many = (
        calls_of_a_recovery(tmp_path / str(count), count, is_continued)
        for count in (FEW_HOSTS + 1, 3 * FEW_HOSTS)
    )
    assert many < few + FEW_HOSTS, "less than one call for each further rank"


def test_a_file_that_cannot_be_removed_does_not_keep_the_others(tmp_path):
    (tmp_path / ".nfs0001").mkdir()
    (tmp_path / "tally").touch()
    segments.remove_together(str(tmp_path))
    assert os.listdir(tmp_path) == [".nfs0001"]
