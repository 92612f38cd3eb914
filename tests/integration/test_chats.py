"""Chats from the command line to a trained model, on real nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.client import Client
from distroml.local_cluster import LocalCluster
from tests.cli.conftest import Cli
from tests.cli.conftest import cli as cli
from tests.integration.jobs import SLOW_NODES
from tests.runtime.datasets.tasks.chat_models import PLAIN, generated, write_lines, write_model
from tests.warm.client import warm

pytestmark = pytest.mark.slow

WAIT_S = 120


@pytest.fixture
def client(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    nodes = LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=2, arguments=SLOW_NODES))
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(nodes.__aenter__())
        monkeypatch.setenv("DISTROML_URL", ",".join(nodes.urls))
        try:
            with Client(nodes.urls) as client:
                yield client
        finally:
            runner.run(nodes.__aexit__())


def test_chats_are_prepared_and_trained_on_also_in_a_pipeline(
    cli: Cli, client: Client, tmp_path: Path
) -> None:
    assert (
        cli("dataset", "add", "chats", write_lines(tmp_path / "a.jsonl", generated(40))).code == 0
    )
    (template := tmp_path / "own.jinja").write_text("{{ strftime_now('%Y') }}" + PLAIN)
    model = write_model(tmp_path / "model", None)
    line = "dataset prepare chats --as sft --context 128 --too-long drop --chat-date 2026-01-31"
    done = cli(*line.split(), "--tokenizer", model, "--chat-template", template)
    assert done.code == 0, done.err
    assert "chats of more than 128 tokens" in done.out + done.err

    spec = {
        "model": "transformer",
        "model_options": {"layers": 2, "heads": 2, "width": 8},
        "dataset": "sft",
        "steps": 3,
        "hyperparameters": {"batch_size": 8},
        "resources": {"workers": 2},
    }
    digests = set()
    for strategy in ("data_parallel", "pipeline"):
        job_id = client.submit(spec | {"distributed": {"strategy": strategy}})["job_id"]
        job = client.wait(job_id, timeout_s=WAIT_S)
        assert job["outcome"] == "COMPLETED", job["reason"]
        digests.add(job["result"]["state_digest"])
    assert len(digests) == 1
