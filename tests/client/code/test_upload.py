"""Code reaches a cluster whose nodes die, forget or are old."""

from __future__ import annotations

import itertools
import socket
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from distroml.client import AsyncClient
from distroml.client.code.package import pack
from distroml.client.transport.session import Transport
from distroml.errors import InvalidSpec, NotBuilt, Unavailable
from distroml.model import trees
from tests.client.projects import write
from tests.fake_nodes import Answer, dies, fake_nodes, problem, says

BLOB = trees.name_of(b"new.py")
WHOLE = says({"name": "tree", "missing": []})


def lacks_one_file(put: Answer) -> Answer:
    post = says({"name": "tree", "missing": [BLOB]})
    return lambda request: (post if request.method == "POST" else put)(request)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return write(tmp_path, "new.py", "old.py")


@pytest.mark.parametrize(
    "trouble",
    [
        dies,
        problem("unavailable", 503, "no peers"),
        says({"type": "/problems/unavailable", "status": 503}),
    ],
)
async def test_the_next_node_is_sent_what_it_lacks(project: Path, trouble: Answer) -> None:
    async with (
        fake_nodes(lacks_one_file(trouble), lacks_one_file(WHOLE)) as nodes,
        AsyncClient([node.url for node in nodes]) as client,
    ):
        assert await client.upload_code(project) == "tree"
    assert nodes[1].asked[-1][-1] == trees.blob_header(BLOB, 6) + b"new.py"


async def test_nothing_is_sent_where_nothing_is_missing(project: Path) -> None:
    async with fake_nodes(WHOLE) as (node,), AsyncClient(node.url) as client:
        await client.upload_code(project)
    assert [method for method, *_ in node.asked] == ["POST"]


@pytest.mark.parametrize(
    ("answer", "kind", "told"),
    [
        (problem("not-found", 404, "no such path"), NotBuilt, "older version"),
        (
            lacks_one_file(problem("code-missing", 422, "not seen")),
            Unavailable,
            "any node.*not seen",
        ),
    ],
)
async def test_a_cluster_that_takes_no_code(
    project: Path, answer: Answer, kind: type[Exception], told: str
) -> None:
    async with fake_nodes(answer) as (node,), AsyncClient(node.url) as client:
        with pytest.raises(kind, match=told):
            await client.upload_code(project)


async def test_a_file_may_grow_after_it_was_packed_but_not_change(project: Path) -> None:
    package = pack(project)
    async with fake_nodes(lacks_one_file(WHOLE)) as (node,), AsyncClient(node.url) as client:
        write(project, texts={"new.py": "new.py and more"})
        assert await client.upload_code(package) == "tree"
        write(project, texts={"new.py": "edited"})
        with pytest.raises(InvalidSpec, match=r"new\.py changed"):
            await client.upload_code(package)


async def test_a_node_that_has_stopped_reading_is_given_up() -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        transport = Transport([f"127.0.0.1:{frozen.getsockname()[1]}"], timeout_s=0.2)
        with pytest.raises(Unavailable):
            await transport.upload("/", iter(lambda: bytes(1 << 20), None))
        await transport.close()


async def test_a_body_that_broke_off_is_not_sent_on_from_its_middle() -> None:
    beginnings = []

    async def breaks_off(request: web.BaseRequest) -> web.StreamResponse:
        beginnings.append(await request.content.read(1))
        return await dies(request)

    async with RawTestServer(breaks_off) as server:
        transport = Transport([str(server.make_url(""))], timeout_s=60)
        with pytest.raises(Unavailable):
            await transport.upload("/", itertools.chain([b"A"], itertools.repeat(bytes(1 << 18))))
        await transport.close()
    assert beginnings == [b"A"]
