"""Backups over HTTP: what the log is told of them."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model.backups import LastBackup, UnconfirmedRestore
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


async def test_backup_during_an_upgrade_is_linearizable_without_a_log_entry(api: Api) -> None:
    api.node.replica.state = ClusterState(level=9)
    assert (await api.get(PATH)).status == 200
    assert (api.node.barriers, api.node.state().index) == (1, 0)


async def test_a_restore_needs_attention_until_it_is_confirmed(api: Api) -> None:
    api.node.replica.state = replace(
        api.node.state(),
        last_backup=LastBackup(**NOTE),
        unconfirmed_restore=UnconfirmedRestore(at=9.0, backup_at=5.0),
    )
    assert (await api.get("/api/cluster/restore")).json["unconfirmed"]["effects"] == []
    assert "distroml restore confirm" in str((await api.get("/api/attention")).json)
    index = api.node.state().index
    for _ in range(2):
        assert (await api.call("POST", "/api/cluster/restore/confirm")).status == 204
    assert api.node.state().index == index + 1
    assert (await api.get("/api/cluster/restore")).json == {"unconfirmed": None}


async def test_a_store_that_the_restore_could_not_search_is_named_before_the_confirmation(
    api: Api,
) -> None:
    restore = UnconfirmedRestore(at=9.0, backup_at=5.0, unread_stores=("s3://runs",))
    api.node.replica.state = replace(
        api.node.state(), last_backup=LastBackup(**NOTE), unconfirmed_restore=restore
    )
    (effect,) = (await api.get("/api/cluster/restore")).json["unconfirmed"]["effects"]
    assert "may be DELETED in s3://runs" in effect
    assert "before you confirm" in str((await api.get("/api/attention")).json)
