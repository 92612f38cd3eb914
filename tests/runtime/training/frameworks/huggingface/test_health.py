"""Audits of a fine-tune."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.test_recovery import ARGS

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_audits_of_all_steps_raise_no_alarm_and_change_no_bit(
    node: Node, tmp_path: Path, strategy: str
) -> None:
    dataset = node.dataset(models.chats(30))
    section = {
        "model": models.llama(tmp_path / "model"),
        "lora": {"r": 2, "lora_dropout": 0.2},
        "args": ARGS,
    }
    fields = {"steps": 5, "distributed": {"strategy": strategy}}
    audited, calm = (
        node.train(dataset, section, health={"audit_every_n_steps": every}, **fields)
        for every in (1, 0)
    )
    assert not node.client.incidents(audited["job_id"])["incidents"]
    assert "recomputation checks end" not in str(node.client.logs(audited["job_id"]))
    assert audited["result"]["state_digest"] == calm["result"]["state_digest"]
