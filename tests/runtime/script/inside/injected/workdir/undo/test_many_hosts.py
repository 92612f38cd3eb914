"""When every rank writes files into a shared folder, a recovery costs an ordinary rank no more file calls among many than among few."""

import multiprocessing
import os
import statistics
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.injected.workdir.undo import (
    repeats,
    rollback,
    segments,
)
from distroml.runtime.script.inside.injected.workdir.undo.recording import ownership
from distroml.spec import FEW_HOSTS
from tests.runtime.script.inside.injected.workdir.undo.starts import FAILED, KILLED, Run
from tests.runtime.script.inside.injected.workdir.undo.test_rollback import append, logger_in, save

pytestmark = pytest.mark.integration
STEPS, KILL = 6, "step 3"
FEW, MANY = FEW_HOSTS + 1, 3 * FEW_HOSTS


class Calls:
    """Counts one thread's file calls, apart from those with which it polls for another rank's work."""

    def __init__(self):
        self.count = 0

    def __call__(self, frame, event, function):
        is_file_call = event == "c_call" and function.__module__ in ("posix", "_io")
        # The descriptors of this test's own pipes are as many as the ranks.
        if is_file_call and function.__name__ not in ("fstat", "fspath", "_path_normpath"):
            self.count += frame.f_code.co_name not in ("computed_once", "_tasks_in")


class Host(Run):
    """A host with one rank, whose starts leave the number of their file calls."""

    def __init__(self, place, script, rank, count, links):
        super().__init__(place / f"host{rank}", partial(script, self), folder=place / "folder")
        self.state, self.agree = place / "state", partial(agree, links, not rank)
        self.rank, self.rank_info = rank, SimpleNamespace(rank=rank, nodes=tuple(range(count)))

    @property
    def calls(self):
        return int(Path(self.directory, "calls").read_text())

    def _be_the_script(self, kills):
        os.nice(10)  # or so many processes would starve the tests beside them
        calls, leave = Calls(), os._exit

        def note_and_leave(code):
            sys.setprofile(None)
            with callers.Unseen():
                Path(self.directory, "calls").write_text(str(calls.count))
            leave(code)

        os._exit = note_and_leave
        sys.setprofile(calls)
        super()._be_the_script(kills)


def trains(host, start, folder="."):
    rank = host.rank
    for step in start.steps(STEPS):
        append(f"{folder}/rank{rank}.log", step)
        append(f"{folder}/all.log", f"{rank} {step}")
        save(start, f"{folder}/step{step}-rank{rank}.pt", step)
        if step:
            os.remove(f"{folder}/step{step - 1}-rank{rank}.pt")
        host.agree(True, all)


def wants_an_empty_folder(host, start):
    assert not os.path.exists("out")
    host.agree(True, all)
    os.makedirs("out", exist_ok=True)
    assert not os.listdir("out")
    host.agree(True, all)
    logger_in(f"out/setup{host.rank}.log").warning("begun")
    host.agree(True, all)
    assert sorted(os.listdir("out")) == sorted(f"setup{rank}.log" for rank in host.rank_info.nodes)
    host.agree(True, all)
    trains(host, start, "out")


def has_a_dated_folder(host, start):
    os.makedirs(folder := f"rank{host.rank}/2027-01-02_07-00-0{start.generation}")
    logger = logger_in(f"{folder}/train.log")
    for step in start.steps(STEPS):
        logger.warning(step)
        append(f"{folder}/losses.csv", step)
        host.agree(True, all)


def replaces_its_files(host, start):
    Path(f"options{host.rank}.json").write_text(100 * str(start.generation))
    append(f"rank{host.rank}.log", "begun")
    host.agree(True, all)
    start.may_die("before the loop")
    for _ in start.steps(STEPS):
        host.agree(True, all)


def agree(links, is_first, value, combine):
    if not is_first:
        links[0].send(value)
        return links[0].recv()
    value = combine([value, *(link.recv() for link in links)])
    for link in links:
        link.send(value)
    return value


def hosts_in(place, count, script):
    (place / "state").mkdir(parents=True)
    pipes = [multiprocessing.Pipe() for _ in range(1, count)]
    links = [[first for first, _ in pipes], *([second] for _, second in pipes)]
    return [Host(place, script, rank, count, links[rank]) for rank in range(count)]


def start_all(runs, *kills):
    for run in runs:
        run.prepare()
    pids = [run.fork(*kills) for run in runs]
    return {run.wait(pid) for run, pid in zip(runs, pids, strict=True)}


def assert_is_trained(files, count, folder=""):
    assert sorted(files.pop(f"{folder}all.log").decode().splitlines()) == sorted(
        f"{rank} {step}" for rank in range(count) for step in range(STEPS)
    )
    for rank in range(count):
        assert files.pop(f"{folder}rank{rank}.log").split() == [b"%d" % n for n in range(STEPS)]
        assert files.pop(f"{folder}step{STEPS - 1}-rank{rank}.pt")
    assert not files


def killed(place, count, script):
    hosts = hosts_in(place, count, script)
    assert start_all(hosts, KILL) == {KILLED}, {host.said for host in hosts}
    return hosts


def finished(hosts, *, is_continued=False):
    for host in hosts if is_continued else ():
        host.end_launch()
    assert start_all(hosts) == {0}, {host.said for host in hosts}
    return hosts[0].files


def recovery(place, count, *, is_continued=False):
    hosts = killed(place, count, trains)
    assert_is_trained(finished(hosts, is_continued=is_continued), count)
    return [host.calls for host in hosts]


def hidden_output(place, count, *, is_continued=False):
    hosts = killed(place, count, wants_an_empty_folder)
    assert start_all(hosts) == {FAILED}
    for host in hosts:
        host.hides_files = True
    files = finished(hosts, is_continued=is_continued)
    assert files.pop("out") is None
    assert {files.pop(f"out/setup{rank}.log") for rank in range(count)} == {b"begun\n"}
    assert_is_trained(files, count, "out/")
    return [host.calls for host in hosts]


def dated_folders(place, count):
    hosts = killed(place, count, has_a_dated_folder)
    files = {path: data.split() for path, data in finished(hosts).items() if data is not None}
    assert files == {
        f"rank{rank}/2027-01-02_07-00-01/{name}": [b"%d" % step for step in range(STEPS)]
        for rank in range(count)
        for name in ("train.log", "losses.csv")
    }
    return [host.calls for host in hosts]


def outputs_of(hosts):
    return {path: data for path, data in hosts[0].files.items() if not path.startswith(".")}


def refusal(place, count):
    before = outputs_of(hosts := killed(place, count, replaces_its_files))
    assert start_all(hosts, "refusal") == {KILLED}
    assert outputs_of(hosts) == before
    return [host.calls for host in hosts]


def failed_setup(place, count):
    before = outputs_of(hosts := killed(place, count, replaces_its_files))
    assert start_all(hosts, "before the loop") == {KILLED}
    together = threading.Barrier(count)

    def end(host):
        together.wait(60)
        sys.setprofile(calls := Calls())
        rollback.end(segments.Run(str(host.node)), has_failed=True)
        sys.setprofile(None)
        return calls.count

    with ThreadPoolExecutor(count) as pool:
        calls = list(pool.map(end, hosts))
    for rank in range(count):
        assert outputs_of(hosts)[name := f"options{rank}.json"] == before[name]
    return calls


RESTARTS = {
    "rollback": recovery,
    "continuation": partial(recovery, is_continued=True),
    "hidden-output": hidden_output,
    "hidden-output-continued": partial(hidden_output, is_continued=True),
    "dated-folders": dated_folders,
    "refusal": refusal,
    "failed-setup": failed_setup,
}


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=[pytest.mark.slow] * (kind != "rollback")) for kind in RESTARTS],
)
def test_an_ordinary_ranks_file_calls_do_not_grow(tmp_path, monkeypatch, kind):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "many")
    monkeypatch.setattr(repeats, "MAX_CHECKED", FEW_HOSTS)
    monkeypatch.setattr(ownership, "MAX_READ_BY_EACH", FEW_HOSTS)
    few, many = (statistics.median(RESTARTS[kind](tmp_path / str(n), n)) for n in (FEW, MANY))
    assert many < few + FEW_HOSTS, "less than one call for each further rank"
