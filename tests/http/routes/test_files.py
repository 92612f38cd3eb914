"""The files that a script wrote, at a node that does not have them."""

from __future__ import annotations

from urllib.parse import quote

import aiohttp
import pytest
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.model import trees
from distroml.model.trees import Entry
from distroml.runtime.storage.blobs import downloads
from tests.http.node import Api, MemoryNode, until
from tests.runtime.checkpoint.shards import JOB
from tests.runtime.storage.blobs.world import FILES, LARGE, BlobWorld

URL = f"/api/jobs/{JOB}/files"
ODD = 'out/größe {1} "50%41"\n?.txt'
WRITTEN = FILES | {ODD: b"odd", "output.html": b"<h1>Report</h1>"}
LINKS = {"latest": "out", "out/best.pt": "../latest/model.pt", "data": "/data", "loop": "loop"}


@pytest.fixture(autouse=True)
def written(node: MemoryNode, world: BlobWorld) -> None:
    links = (Entry(path=path, link=target) for path, target in LINKS.items())
    world.commit_folder(world.write("b", WRITTEN, *links))
    node.replica.state = replace(node.state(), jobs=world.state.jobs)


@pytest.fixture
def streaming(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "VERIFIED_FIRST_BYTES", 1000)


async def test_files_are_listed_in_pages_and_by_directory(api: Api) -> None:
    first = (await api.get(URL, params={"limit": 5})).json
    rest = (await api.get(URL, params={"cursor": first["next_cursor"]})).json
    assert [one["path"] for one in first["files"] + rest["files"]] == sorted([*WRITTEN, *LINKS])
    assert (first["total_files"], rest["next_cursor"]) == (9, None)
    below = (await api.get(URL, params={"path": "./out/"})).json
    assert [one["type"] for one in below["files"]] == ["link", "file", "file"]
    assert below["size_bytes"] == len(LARGE) + 3


async def test_the_newest_commit_is_shown(api: Api, world: BlobWorld) -> None:
    assert (await api.get(f"{URL}/empty")).body == b""
    await world.save("b", {"empty": b"no more"})
    api.node.replica.state = replace(api.node.state(), jobs=world.state.jobs)
    assert (await api.get(f"{URL}/empty")).body == b"no more"


async def test_each_file_comes_as_something_to_save(api: Api) -> None:
    for path, data in (WRITTEN | {"latest/best.pt": LARGE}).items():
        reply = await api.get(f"{URL}/{quote(path)}")
        assert (reply.status, reply.body == data) == (200, True), path
        assert reply.headers["ETag"] == f'"{trees.name_of(data)}"'
        assert reply.headers["Content-Type"] == "application/octet-stream"
        assert reply.headers["Content-Disposition"].startswith("attachment; ")
        assert reply.headers["X-Content-Type-Options"] == "nosniff"
        assert "sandbox" in reply.headers["Content-Security-Policy"]


async def test_head_fetches_nothing(api: Api, world: BlobWorld) -> None:
    reply = await api.call("HEAD", f"{URL}/out%2Fmodel.pt")
    assert reply.headers["Content-Length"] == str(len(LARGE))
    assert world.having(LARGE) == "b"


async def test_what_is_no_file_says_what_it_is(api: Api) -> None:
    for path, told in {
        "out": "is a directory",
        "other": "is not among",
        "data/x": "leads out",
        "..%2Fx": "leads out",
        "loop": "is circular",
    }.items():
        reply = await api.get(f"{URL}/{path}")
        assert reply.status == 404
        assert told in reply.json["detail"]


async def test_a_damaged_copy_is_replaced_unnoticed(api: Api, world: BlobWorld) -> None:
    world.disk("a").put_bytes(LARGE)
    world.damage("a", LARGE)
    assert (await api.get(f"{URL}/out/model.pt")).body == LARGE
    assert world.having(LARGE) == "ab"


@pytest.mark.usefixtures("streaming")
@pytest.mark.parametrize("damaged_at", "ab")
async def test_a_large_file_with_wrong_bytes_never_ends_well(
    api: Api, world: BlobWorld, damaged_at: str
) -> None:
    name = world.disk(damaged_at).put_bytes(LARGE)
    world.damage(damaged_at, LARGE)
    with pytest.raises(aiohttp.ClientError):
        await api.get(f"{URL}/out/model.pt")
    await until(lambda: not world.disk(damaged_at).has(name), "the copy is dropped")
    world.disk("c").put_bytes(LARGE)
    assert (await api.get(f"{URL}/out/model.pt")).body == LARGE
    assert not world.disk("a").has(name), "it is passed on, and takes no room here"


async def test_files_that_are_away_or_lost_are_told_apart(api: Api, world: BlobWorld) -> None:
    await world.stop("b")
    assert (await api.get(URL)).json["type"] == "/problems/files-away"
    world.start("b")
    world.damage("b", LARGE)
    assert (await api.get(f"{URL}/out/model.pt")).json["type"] == "/problems/files-lost"


async def test_one_level_has_each_directory_as_one_entry(api: Api) -> None:
    async def listed(**params: str | int) -> list[tuple[str, str, int]]:
        page = (await api.get(URL, params={"folders": "true", **params})).json
        return [(one["path"], one["type"], one["contains"]) for one in page["files"]]

    top = await listed()
    assert ("out", "directory", 3) in top
    assert not any("/" in path for path, _, _ in top)
    assert await listed(cursor="loop", limit=1) == [("out", "directory", 3)]
    assert await listed(cursor="out", limit=1) == [("output.html", "file", 0)]
    assert [path for path, _, _ in await listed(path="out")] == ["out/best.pt", ODD, "out/model.pt"]
    assert await listed(path="output.html") == [("output.html", "file", 0)]


async def test_paths_are_searched_in_any_case(api: Api) -> None:
    async with AsyncClient(api.base) as client:
        found = await client.files(JOB, search="GRÖ")
        assert ([one["path"] for one in found["files"]], found["size_bytes"]) == ([ODD], 3)
        (folder,) = (await client.files(JOB, search=".pt", folders=True))["files"]
        assert (folder["path"], folder["contains"], folder["size_bytes"]) == ("out", 2, len(LARGE))
