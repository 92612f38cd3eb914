"""An audit that one worker makes by itself rolls the whole run back."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from distroml.runtime.training.health.audits.sampling import next_audited
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, long_spec
from tests.integration.test_spikes import ended
from tests.runtime.training.strategies.faults import Fault
from tests.runtime.training.strategies.harness import BUILTIN

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("strategy", ["local_sgd", "parameter_server"])
async def test_a_flip_that_was_missed_is_undone_once_a_later_one_is_found(
    start_cluster: StartCluster, tmp_path: Path, strategy: str
) -> None:
    audited = next_audited(11, 5, seed=0)
    faults = Fault("flip", 1, [audited - 1]), Fault("flip", 1, [audited])
    told = {
        "entrypoint": BUILTIN,
        "directory": str(tmp_path),
        "faults": list(map(asdict, faults)),
        "only_trials": False,
    }
    spec = long_spec(
        steps=24,
        workers=2,
        every=4,
        seed=0,
        entrypoint="tests.runtime.training.strategies.faulty_adapter:Adapter",
        env={"FAULTY": json.dumps(told)},
        model_options={"hidden": 16, "layers": 2},
        dataset_options={"samples": 256, "features": 8, "classes": 4},
        distributed={"strategy": strategy},
        health={"audit_every_n_steps": 5},
    )
    async with (
        start_cluster(nodes=2, slots=2, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        disturbed = await ended(client, spec)
        calm = await ended(client, spec)  # each fault strikes once
        incidents = (await client.incidents(disturbed["job_id"]))["incidents"]
    assert all(map(Path.exists, (tmp_path / "struck-0", tmp_path / "struck-1")))
    assert "miscalculation" in [one["cause"]["kind"] for one in incidents]
    assert (disturbed["status"], disturbed["restarts"]) == ("COMPLETED", 0), disturbed["reason"]
    assert disturbed["result"]["state_digest"] == calm["result"]["state_digest"]
