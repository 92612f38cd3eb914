"""The user's folder of records is private and bounded, and only records of ended runs are deleted from it."""

import os

import pytest

from distroml.cli.report.record import liveness, places
from distroml.cli.report.record.places import Bounds
from tests.cli.report.record.samples import START, record, store


def test_the_folder_is_the_users_own_and_a_missing_home_is_not_created(tmp_path):
    folder = places.make_home({"HOME": str(tmp_path), "XDG_STATE_HOME": "relative"})
    assert folder == tmp_path / ".local/state/distroml"
    assert folder.stat().st_mode & 0o777 == 0o700
    with pytest.raises(FileNotFoundError):
        places.make_home({"HOME": str(tmp_path / "unmounted")})


def test_the_oldest_runs_exceed_the_bounds_but_never_the_newest():
    sizes = [("c", 5), ("b", 5), ("c", 5), ("a", 5)]
    assert places.surplus(sizes, Bounds(2, 100)) == {"a"}
    assert places.surplus(sizes, Bounds(9, 1)) == {"a", "b"}


def test_pruning_spares_live_runs_and_other_files(tmp_path):
    now, me = START + 10_000, liveness.identity(os.getpid())
    killed = me.rpartition(" ")[0] + " 1"  # this pid, but an earlier process
    staying = [
        store(tmp_path, record(ending=None, process=me), "runs here"),
        store(tmp_path, record(ending=None, process="other 1 1", due_at=now + 1), "runs there"),
        impostor := store(tmp_path, record(), "no record"),
        notes := tmp_path / "notes.json",
    ]
    for path in (impostor, notes):
        path.write_text("{}")
    going = [
        store(tmp_path, record(), "ended"),
        store(tmp_path, record(ending=None, process=killed, due_at=now + 1), "killed"),
        store(tmp_path, record(ending=None, process="other 1 1", due_at=now - 1), "overdue"),
        draft := tmp_path / f".{impostor.name}.0123abcd",
    ]
    draft.touch()
    assert [places.claim_pruning(tmp_path, "0123abcd") for _ in range(2)] == [True, False]
    going += tmp_path.glob(".pruned.*")
    for path in (*staying, *going):
        os.utime(path, (START, START))
    os.utime(newest := store(tmp_path, record(), "newest"), (now, now))
    places.prune(tmp_path, Bounds(1, 2**20), now)
    assert set(tmp_path.iterdir()) == {*staying, newest}
