"""What the API may read of the history that a node holds."""

import pytest

from distroml.node.services.history_view import HistoryView
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import StreamKey, encode_log, encode_metric
from distroml.runtime.history.storage.store import HistoryStore


async def at_once(job_id):
    pass


@pytest.mark.parametrize("imported", [False, True])
async def test_an_import_does_not_inherit_the_history_of_a_removed_job(tmp_path, imported):
    store = HistoryStore(tmp_path)
    view = HistoryView(store, at_once, is_imported=lambda job_id: imported)
    metric = encode_metric(MetricRecord(1, 0, 1.0, {"loss": 0.5}))
    for kind, record in (("metrics", metric), ("logs", encode_log(1.0, "a line"))):
        store.append(StreamKey("job-1", "run-1", 1, 0, kind), 0, [record])
    store.flush()
    found = (
        (await view.newest_of_all(["job-1"], one_of_many=True))[0].values,
        (await view.newest("job-1")).values,
        (await view.latest_metrics("job-1")).values,
        (await view.metric_series("job-1", "loss", 0, None, 10)).values,
        await view.metric_extreme("job-1", "loss", highest=True),
        await view.log_lines("job-1", None, 10),
        (await view.read_after("job-1", None, 10)).records,
    )
    assert [bool(one) for one in found] == [not imported] * len(found)
    assert not (await view.read_after("job-1", await view.end_position("job-1"), 10)).records


async def test_metrics_of_a_run_that_a_restore_has_undone_do_not_count(tmp_path):
    store = HistoryStore(tmp_path)
    view = HistoryView(store, at_once, is_undone=lambda key: key.run_id == "run-lost")
    for run_id, generation, step in (("run-lost", 3, 90), ("run-1", 1, 5)):
        metric = encode_metric(MetricRecord(step, 0, 1.0, {"loss": 1 / step}))
        store.append(StreamKey("job-1", run_id, generation, 0, "metrics"), 0, [metric])
    store.flush()
    assert (await view.newest("job-1")).step == 5
    assert await view.metric_extreme("job-1", "loss", highest=False) == (5, 0.2)
