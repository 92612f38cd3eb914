"""One process does a piece of work for all, and the others do it themselves if it fails or dies."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distroml.runtime.script.inside.injected.workdir.undo import delegation
from distroml.runtime.script.inside.injected.workdir.undo.delegation import computed_once, in_rounds

WAIT_S = 60.0


def test_one_of_many_computes_for_each_attempt_and_the_folder_keeps_its_time(tmp_path):
    file, calls = str(tmp_path / "summary"), []
    os.utime(tmp_path, (1000, 1000))

    def result(attempt):
        return computed_once(file, attempt, lambda: calls.append(attempt) or [attempt])

    for attempt in "12":
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(result, attempt * 8)) == [[attempt]] * 8
    assert (calls, tmp_path.stat().st_mtime) == (["1", "2"], 1000)


def test_a_process_computes_by_itself_if_the_chosen_one_has_died(tmp_path, monkeypatch):
    monkeypatch.setattr(delegation, "RESULT_WAIT_S", 0.05)
    (tmp_path / "summary-1").touch()
    assert computed_once(str(tmp_path / "summary"), "1", lambda: 7) == 7


@pytest.mark.parametrize("obstacle", ["no folder", "no room", "an error"])
def test_nobody_waits_for_a_result_that_cannot_come(tmp_path, monkeypatch, obstacle):
    monkeypatch.setattr(delegation.time, "sleep", lambda _: pytest.fail("it waits"))
    file = str(tmp_path / "gone/summary" if obstacle == "no folder" else tmp_path / "summary")
    if obstacle == "no room":
        os.symlink("/dev/full", f"{file}-1.next")
    os.utime(tmp_path, (1000, 1000))
    if obstacle == "an error":
        with pytest.raises(ZeroDivisionError):
            computed_once(file, "1", lambda: 1 / 0)
    assert [computed_once(file, "1", lambda: 7) for _ in range(2)] == [7, 7]
    assert tmp_path.stat().st_mtime == 1000


def test_those_who_come_during_a_round_share_the_next(tmp_path, monkeypatch):
    has_begun, waiting, polls = threading.Event(), threading.Barrier(6), delegation._polls

    def first():
        has_begun.set()
        waiting.wait(WAIT_S)
        return ["first"]

    def polls_together(wait_s):
        waiting.wait(WAIT_S)
        return polls(wait_s)

    with ThreadPoolExecutor(6) as pool:
        early = pool.submit(in_rounds, str(tmp_path), "end", first, WAIT_S)
        assert has_begun.wait(WAIT_S)
        monkeypatch.setattr(delegation, "_polls", polls_together)
        late = [
            pool.submit(in_rounds, str(tmp_path), "end", lambda: ["next"], WAIT_S) for _ in range(5)
        ]
    assert early.result() == ["first"]
    assert sorted(one.result() for one in late) == [[], [], [], [], ["next"]]


def test_a_round_that_never_ends_holds_up_only_the_next(tmp_path):
    with pytest.raises(ZeroDivisionError):
        in_rounds(str(tmp_path), "end", lambda: 1 / 0, WAIT_S)
    assert in_rounds(str(tmp_path), "end", lambda: ["late"], 0.05) == ["late"]
    assert in_rounds(str(tmp_path), "end", lambda: ["at once"], 10**6) == ["at once"]
    delegation.discard_marks(str(tmp_path))
    assert not tmp_path.exists()


def test_a_file_that_cannot_be_removed_does_not_keep_the_others(tmp_path):
    (tmp_path / ".nfs0001").mkdir()
    (tmp_path / "tally").touch()
    delegation.remove_together(str(tmp_path))
    assert os.listdir(tmp_path) == [".nfs0001"]
