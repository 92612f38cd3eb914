"""One real node for a module's jobs, whose workers are forked from a process that has imported Transformers."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distroml.cli.main import run
from distroml.client import Client, Json
from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES
from tests.runtime.datasets.tasks.chat_models import write_lines
from tests.warm.client import warm_for_transformers

WAIT_S = 900


class Node:
    def __init__(self, client: Client, url: str, folder: Path) -> None:
        self.client, self.url, self.folder = client, url, folder
        self._numbers = itertools.count()

    def cli(self, *words: object) -> int:
        return run(["--url", self.url, *map(str, words)])

    def dataset(self, samples: list[dict[str, Any]]) -> str:
        name = f"data{next(self._numbers)}"
        task = self.client.add_dataset(
            name, write_lines(self.folder / f"{name}.jsonl", samples), workers=1
        )
        assert self.client.wait_for_dataset(task["job_id"], WAIT_S)["status"] == "done"
        return name

    def submit(self, dataset: str, section: Json, **fields: Any) -> str:
        section = section | {"model": str(section["model"])}
        spec = {
            "framework": "huggingface",
            "dataset": dataset,
            "huggingface": section,
            "resources": {"workers": 2},
        }
        return self.client.submit(spec | fields)["job_id"]

    def end_of(self, job_id: str, outcome: str = "COMPLETED") -> Json:
        job = self.client.wait(job_id, timeout_s=WAIT_S)
        assert job["outcome"] == outcome, job["reason"]
        return job

    def train(self, dataset: str, section: Json, **fields: Any) -> Json:
        return self.end_of(self.submit(dataset, section, **fields))

    def export(self, job: Json, *options: object) -> Path:
        output = self.folder / f"export{next(self._numbers)}"
        assert self.cli("checkpoint", "export", job["job_id"], "-o", output, *options) == 0
        return output


@pytest.fixture(scope="package")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("hf")
    cluster = LocalCluster(
        folder / "nodes", **warm_for_transformers(nodes=1, slots=2, arguments=SLOW_NODES)
    )
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(cluster.__aenter__())
        try:
            with Client(cluster.urls) as client:
                yield Node(client, cluster.urls[0], folder)
        finally:
            runner.run(cluster.__aexit__())
