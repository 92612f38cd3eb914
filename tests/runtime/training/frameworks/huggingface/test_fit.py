"""On a real node, the reason of a job that lacks memory has the sum."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.worker.startup import sized_adapters
from tests.runtime.workspace.isolation.privileges import needs_cgroups
from tests.warm.client import ROOT

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_fine_tune_is_refused_before_its_weights_are_read(node: Node, tmp_path: Path) -> None:
    """The file's tensors have other shapes, so reading them would be another error."""
    section = {"model": models.llama(tmp_path / "model"), "config": {"intermediate_size": 2**36}}
    job = node.end_of(node.submit(node.dataset([{"text": "a b c"}] * 32), section), "FAILED")
    assert "would run out of memory. With data_parallel on 2 workers" in job["reason"]
    assert job["generation"] == 1


@needs_cgroups
def test_a_kill_at_the_memory_limit_has_the_sum(node: Node) -> None:
    spec = {
        "entrypoint": f"{sized_adapters.__name__}:Stack",
        "model_options": {"width": 1024, "layers": 32},
        "hyperparameters": {"batch_size": 2, "optimizer": "adamw"},
        "resources": {"workers": 1, "memory_bytes": 300 * 2**20},
        "env": {"PYTHONPATH": str(ROOT)},
        "max_restarts": 0,
    }
    reason = node.end_of(node.client.submit(spec)["job_id"], "FAILED")["reason"]
    assert "killed at the worker's limit" in reason
    assert "256.0 MiB optimizer state), and its memory limit is 300.0 MiB. This would" in reason
