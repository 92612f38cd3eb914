"""Backups over HTTP: what the log is told of them."""

from __future__ import annotations

from distroml.consensus.state import ClusterState
from distroml.model.backups import LastBackup
from tests.http.node import Api

PATH = "/api/cluster/backup"
NOTE = {"at": 5.0, "index": 1, "with_files": True}


async def test_garbage_waits_only_for_files_and_a_backup_counts_once_it_is_noted(api: Api) -> None:
    assert (await api.get(PATH)).status == 200
    assert not api.node.state().files_read_at
    assert (await api.get(f"{PATH}?files=true")).status == 200
    assert api.node.state().files_read_at
    assert (await api.get(f"{PATH}/state")).json == {"recorded": True, "last": None}
    assert (await api.call("PUT", PATH, json=NOTE)).status == 204
    assert api.node.state().last_backup == LastBackup(**NOTE)
    assert (await api.get(f"{PATH}/state")).json["last"]["overdue"]


async def test_during_an_upgrade_it_is_linearizable_without_an_entry(api: Api) -> None:
    api.node.replica.state = ClusterState(level=9)
    assert (await api.get(PATH)).status == 200
    assert (api.node.barriers, api.node.state().index) == (1, 0)
