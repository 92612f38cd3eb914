"""A private dataset of Hugging Face's hub, by the command line on a real node. Only the node has the token."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.cli.conftest import Cli
from tests.cli.conftest import cli as cli
from tests.integration.jobs import SLOW_NODES
from tests.runtime.datasets.cache.server.conftest import hub as hub
from tests.runtime.datasets.cache.server.hub_server import REPOSITORY, TOKEN, URL, Hub
from tests.warm.client import warm

pytestmark = pytest.mark.slow


@pytest.fixture
def node(cli: Cli, hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    environ = hub.environment(tmp_path / "huggingface") | {"HF_TOKEN": TOKEN}
    options = warm(nodes=1, slots=1, arguments=SLOW_NODES, environ=environ)
    nodes = LocalCluster(tmp_path / "nodes", **options)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        monkeypatch.setenv("DISTROML_URL", ",".join(runner.run(nodes.__aenter__()).urls))
        yield
        runner.run(nodes.__aexit__())


@pytest.mark.usefixtures("node")
def test_a_split_is_registered_and_stays_as_it_was_when_the_branch_moves(
    cli: Cli, hub: Hub, tmp_path: Path
) -> None:
    def files(text: str) -> dict[str, str]:
        shard = "data/{}-00000-of-00001.jsonl"
        return {shard.format(one): f'{{"text": "{text} {one}"}}\n' for one in ("train", "test")}

    commit = hub.commit(files("first"))
    hub.repositories[REPOSITORY].is_private = True
    added = cli("dataset", "add", "wiki", URL, "--split", "test")
    assert added.out.startswith("wiki@1: 1 file, 1 sample, "), added.err
    hub.commit(files("second"))

    assert f"{URL}@{commit}" in cli("dataset", "show", "wiki@1").out
    assert "first test" in cli("dataset", "sample", "wiki@1").out
    refused = cli("dataset", "prepare", "wiki@1", "--as", "copy")
    assert (refused.code, "Give --to" in refused.err) == (2, True)
    copied = cli("dataset", "prepare", "wiki@1", "--as", "copy", "--to", tmp_path / "copy")
    assert copied.code == 0, copied.err
    assert "first test" in cli("dataset", "sample", "copy").out
