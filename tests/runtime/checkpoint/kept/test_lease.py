"""One run at a time uses a state directory."""

import subprocess

import pytest

from distroml.errors import Conflict
from distroml.runtime.checkpoint.kept import lease, ownership
from distroml.runtime.checkpoint.kept.lease import Finish, Lease, finish_of
from distroml.runtime.storage.stores.file import FileStore


@pytest.fixture
def take(tmp_path, monkeypatch):
    monkeypatch.setattr(ownership, "HEARTBEAT_S", 0.01)
    store, taken, said = FileStore(tmp_path), [], []

    def take(run):
        taken.append(Lease(store, run, said.append, hosts=ownership.Hosts(1, 2)))
        return taken[-1]

    take.store, take.said = store, said
    yield take
    for held in taken:
        held.close()


def freeze(held):
    held.ownership._is_closed.set()
    held.ownership._thread.join()


def test_the_hosts_of_a_run_share_it_until_the_last_has_left(take):
    first, second = take("a"), take("a")
    assert (first.number, first.token) == (second.number, second.token)
    first.close()
    with pytest.raises(Conflict, match="another run uses it"):
        take("b")
    second.close()
    assert take("c").number == 2


def test_a_run_whose_process_is_gone_is_not_waited_for(take, monkeypatch):
    with subprocess.Popen(["true"]) as gone:
        pass
    with monkeypatch.context() as patch:
        patch.setattr(ownership.os, "getpid", lambda: gone.pid)
        freeze(take("a"))
    assert take("b").number == 2
    assert not take.said


def test_a_frozen_run_loses_the_directory_and_learns_of_it(take, monkeypatch):
    monkeypatch.setattr(lease, "EXPIRY_S", 0.02)
    freeze(frozen := take("a"))
    successor = take("b")
    with pytest.raises(Conflict, match="taken over"):
        frozen.finish(Finish())
    assert not finish_of(take.store)
    successor.finish(Finish())
    assert finish_of(take.store)
