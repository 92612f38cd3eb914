from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.barriers import WorkerBarriers
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.training.adapter.builtin.adapter import load_adapter
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.strategies.data_parallel import DataParallel
from distroml.runtime.worker.prepared import Prepared
from distroml.runtime.worker.recovery import StateRecovery
from tests.runtime.worker.test_training import spec_of


class Breaks:
    """A transfer whose source dies."""

    def receive(self, memory: object) -> Any:
        raise CollectiveBroken("the source is gone")


def test_a_transfer_that_breaks_is_no_state(tmp_path: Any, monkeypatch: Any) -> None:
    spec = spec_of(2)
    join = Join(generation=1, rank=1, local_rank=0, world_size=2, checkpoint=None)
    plan = WorkerPlan(
        job_id="job",
        run_id="run",
        worker=1,
        node="a",
        host="127.0.0.1",
        spec=spec,
        store_dir=str(tmp_path),
        control_path="",
        log_path="",
        join=join,
    )
    adapter = load_adapter(spec)
    prepared = Prepared(
        plan=plan,
        strategy=DataParallel(adapter),
        dataset=None,
        stream=None,
        fresh=adapter.new_state(),
        least_samples=1,
        stores=Stores(str(tmp_path)),
    )
    group = RankGroup(1, 1, 2, "127.0.0.1", lambda key, value: None)
    link: Any = SimpleNamespace(meetings=WorkerBarriers(lambda arrival: None))
    settlement = StateRecovery(join, group, prepared, link, lambda: 0, lambda arrived: None)
    monkeypatch.setattr("distroml.runtime.worker.recovery.Transfer", lambda *_: Breaks())
    with pytest.raises(CollectiveBroken):
        settlement._share(0, [1])
    assert prepared.run is None, "it would pass its own first weights off as the run's"
