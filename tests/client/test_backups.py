"""No backup is lost for one that lacks something of it."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.errors import StoreError
from distroml.model import CheckpointStatus
from tests.builders import Log, commit, running, submit
from tests.model.test_backup_file import archive


def made(uid: str = "u", job: str = "job-1", **fields: Any) -> bytes:
    log = Log()
    if job:
        log.ok(submit(job))
    return archive(replace(log.state, uid=uid), **{"index": 50} | fields)


class Nightly:
    """Runs a backup with ``force`` against a node that sends the given bytes."""

    def __init__(self, directory: Path) -> None:
        self.file, self.url, self.sends, self.noted = directory / "b", "", b"", 0

    async def respond(self, request: web.BaseRequest) -> web.Response:
        self.noted += request.method == "PUT"
        return (
            web.Response(body=self.sends) if request.method == "GET" else web.Response(status=204)
        )

    async def __call__(self, *backups: bytes) -> None:
        async with AsyncClient(self.url) as client:
            for one in backups:
                self.sends = one
                await client.backup(self.file, files=True, force=True)

    @property
    def files(self) -> dict[str, bytes]:
        return {one.name: one.read_bytes() for one in self.file.parent.iterdir()}


@pytest.fixture
async def nightly(tmp_path: Path) -> AsyncIterator[Nightly]:
    (tmp_path / "backups").mkdir()
    runs = Nightly(tmp_path / "backups")
    async with RawTestServer(runs.respond, host="127.0.0.1") as server:
        runs.url = f"http://127.0.0.1:{server.port}"
        yield runs


async def test_equally_good_backup_replaces_the_existing_file(nightly: Nightly) -> None:
    nightly.file.write_text("no backup")
    await nightly(made("", files={}), made(missing=["x: away"]), made(missing=["x: lost"]), made())
    await nightly(last := made(job="job-2", index=60))
    assert (nightly.files, nightly.noted) == ({"b": last}, 5)


async def test_incomplete_backup_is_stored_as_rejected_and_not_recorded(nightly: Nightly) -> None:
    lacks_x, lacks_y = made(missing=["x: lost"]), made(missing=["y: lost"])
    await nightly(made(), lacks_x, lacks_x, lacks_y, lacks_y)
    assert nightly.files == {"b": made(), "b.rejected.1": lacks_x, "b.rejected": lacks_y}
    assert nightly.noted == 1


@pytest.mark.parametrize(
    ("uid", "new"),
    [
        ("u", {"uid": "v", "index": 99}),
        ("", {"cluster_id": "other"}),
        ("", {"index": 3, "job": ""}),
    ],
)
async def test_another_or_emptied_cluster_fails(
    nightly: Nightly, uid: str, new: dict[str, Any]
) -> None:
    with pytest.raises(StoreError, match="b is unchanged"):
        await nightly(made(uid), made(**new))
    assert nightly.files == {"b": made(uid), "b.rejected": made(**new)}


@pytest.mark.parametrize("new", [{"files": {}}, {"job": ""}, {"timeline": 7}, {"job": "job-2"}])
async def test_plausibly_changed_backup_takes_the_name_and_keeps_the_previous(
    nightly: Nightly, new: dict[str, Any]
) -> None:
    await nightly(made(""), made(**new), made(**new))
    assert nightly.files == {"b": made(**new), "b.previous": made("")}


async def test_the_last_good_copy_of_a_corrupt_checkpoint_is_kept(nightly: Nightly) -> None:
    log = running(Log())
    log.ok(commit(10))
    corrupt = replace(log.job().checkpoints[0], status=CheckpointStatus.CORRUPT)
    later = archive(replace(log.state, jobs={"job-1": replace(log.job(), checkpoints=(corrupt,))}))
    await nightly(archive(log.state), later, later)
    assert nightly.files == {"b": later, "b.previous": archive(log.state)}


async def test_weekly_files_do_not_pile_up_also_without_hard_links(
    nightly: Nightly, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "no links")

    monkeypatch.setattr(Path, "hardlink_to", unsupported)
    await nightly(
        made(), made(files={}), weekly := made(index=60), last := made(index=61, files={})
    )
    assert nightly.files == {"b": last, "b.previous": weekly}


async def test_a_run_that_breaks_off_changes_nothing(nightly: Nightly) -> None:
    with pytest.raises(StoreError, match="truncated"):
        await nightly(made(), made()[:-2000])
    assert nightly.files == {"b": made()}


async def test_a_backup_that_cannot_be_restored_gives_up_the_name(nightly: Nightly) -> None:
    for old in (made().replace(b"weightsw", b"rotten w"), made()[:-3000], made(level=999)):
        nightly.file.write_bytes(old)
        await nightly(new := made(missing=["x: lost"]))
        assert (nightly.files["b"], nightly.files["b.previous"]) == (new, old)
