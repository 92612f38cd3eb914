"""What stays of metrics that had to make room: the shape of each curve, on every node, however long a job runs."""

from __future__ import annotations

import math
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history import queries
from distroml.runtime.history.queries import HistoryQueries
from distroml.runtime.history.records import decode_metric
from distroml.runtime.history.replication import sync
from distroml.runtime.history.storage import downsampling
from distroml.runtime.history.storage.downsampling import fold, outline_path, read_outline, thin_out
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.segments import encode_frames, segment_name
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.writeback import _write
from tests.runtime.history.histories import JOB, Cluster, key, metric, originate

STREAM = key(kind="metrics")
SMALL = HistoryLimits(segment_bytes=4000, metric_stream_bytes=20_000)


def record(step: int, **values: float) -> MetricRecord:
    return MetricRecord(step=step, epoch=0, at=float(step), values=values)


def train(store: HistoryStore, steps: range, job_id: str = JOB, portion: int = 50) -> None:
    """A loss that falls, with one spike at step 77."""
    stream = key(kind="metrics", job_id=job_id)
    for start in range(steps.start, steps.stop, portion):
        part = range(start, min(start + portion, steps.stop))
        records = [metric(step, loss=1e6 if step == 77 else 1 / step) for step in part]
        store.append(stream, store.next_seq(stream), records)
        store.flush()


def test_each_metric_keeps_its_extremes_in_each_stretch() -> None:
    records = [record(step, loss=float(-step), lr=0.1) for step in range(64, 128)]
    records[5] = record(69, loss=math.nan, lr=0.1, accuracy=0.5)
    kept = {one.step: set(one.values) for one in thin_out(records)}
    assert kept == {
        64: {"loss", "lr"},
        69: {"loss", "accuracy"},
        95: {"loss"},
        96: {"loss", "lr"},
        127: {"loss", "lr"},
    }


_records = st.lists(
    st.builds(
        lambda step, loss, lr: record(step, loss=loss, lr=lr),
        st.integers(1, 200_000),
        st.sampled_from([0.0, 1.0, 2.5, math.inf]),
        st.sampled_from([0.1, 0.2]),
    ),
    max_size=40,
    unique_by=lambda one: one.step,
).map(lambda found: sorted(found, key=lambda one: one.step))


@given(_records, st.integers(0, 40))
def test_downsampling_is_incremental_and_idempotent(records: list[MetricRecord], cut: int) -> None:
    """So a process may die after an outline was written and before the records were removed."""
    once = thin_out(records)
    assert thin_out([*thin_out(records[:cut]), *records[cut:]]) == once
    assert thin_out([*once, *records]) == once


@pytest.mark.integration
def test_an_outline_is_bounded_whatever_user_code_calls_its_metrics(tmp_path: Path) -> None:
    directory = tmp_path / JOB
    directory.mkdir()
    values = {f"{'x' * 100}{number}": float(number) for number in range(60)}
    records = [metric(step, **values, **{f"batch_{step}": 1.0}) for step in range(1, 40_000, 16)]
    path = outline_path(directory, STREAM)
    for start in range(0, len(records), 500):
        segment = directory / segment_name(STREAM, start)
        part = encode_frames(start, records[start : start + 500])
        segment.write_bytes(b"".join(frame for _, frame in part))
        fold(path, [segment])
        assert path.stat().st_size < 1.1 * downsampling.MAX_BYTES
    steps = [decode_metric(raw).step for raw in read_outline(path)]
    assert (steps[0], steps[-1]) == (1, 39_985)


async def test_a_plot_of_a_long_job_begins_with_its_first_step_and_says_from_where_it_is_whole(
    tmp_path: Path,
) -> None:
    store = HistoryStore(tmp_path, SMALL)
    train(store, range(1, 5000))
    for opened in (store, HistoryStore(tmp_path, SMALL)):
        found = await HistoryQueries(opened).metric_series(JOB, "loss", max_points=10_000)
        points = {point.step: point.value for point in found.points}
        assert points[1] == 1.0
        assert points[77] == 1e6, "a spike stays"
        whole = range(found.whole_from_step, 5000)
        assert 100 < len(whole) < 1000
        assert set(whole) <= points.keys()
        plot = await HistoryQueries(opened).metric_series(JOB, "loss", max_points=100)
        assert sum(point.step < 2500 for point in plot.points) > 30, "old steps have their part"
        newest = await HistoryQueries(opened).metric_series(JOB, "loss", from_step=4990)
        assert (newest.total, newest.whole_from_step) == (10, 0)
    assert len(list((tmp_path / JOB).iterdir())) < 12


async def test_what_an_older_version_has_dropped_is_told(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path, SMALL)
    train(store, range(1, 5000))
    outline_path(tmp_path / JOB, STREAM).unlink()
    found = await HistoryQueries(store).metric_series(JOB, "loss")
    assert found.points[0].step == found.whole_from_step > 1


async def test_records_on_their_way_into_the_outline_are_seen(tmp_path: Path) -> None:
    """They are no longer in the stream, and the store's thread has yet to fold them in."""
    store = HistoryStore(tmp_path, SMALL)
    train(store, range(1, 5000))
    store.append(STREAM, 4999, [metric(step, loss=1 / step) for step in range(5000, 5400)])
    batch = store._writeback._take()
    store._writeback._commit(batch, _write(batch, []))
    found = await HistoryQueries(store).metric_series(JOB, "loss", max_points=10_000)
    steps = [point.step for point in found.points]
    assert max(b - a for a, b in pairwise(steps)) <= downsampling.LEAST_STRETCH * 2
    store.flush()


def test_a_node_that_comes_late_gets_the_outline_of_what_nobody_has_any_more(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, "ab", limits=SMALL)
    cluster.crash("b")
    train(cluster.stores["a"], range(1, 5000))
    cluster.start("b")
    store = cluster.stores["b"]
    cluster.run_until(lambda: store.heads(JOB).get(STREAM) == 4999, "the stream")
    cluster.run(1.0)
    theirs, ours = (
        [raw for raw in one.before_first(STREAM) if decode_metric(raw).step < 4000]
        for one in (cluster.stores["a"], store)
    )
    assert len(theirs) > 100
    assert ours == theirs


def test_a_node_that_comes_late_gets_logs_beside_metrics_of_any_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Logs that made room have no outline, and those of metrics are nothing to them."""
    monkeypatch.setattr(sync, "MAX_OUTLINES_BYTES", 10_000)
    limits = HistoryLimits(segment_bytes=4000, log_stream_bytes=20_000)
    cluster = Cluster(tmp_path, "ab", limits=limits)
    cluster.crash("b")
    train(cluster.stores["a"], range(1, 2000))
    for _ in range(20):
        originate(cluster, "a", key(), 200)
        cluster.stores["a"].flush()
    assert cluster.stores["a"].first_seq(key()) > 2000
    cluster.run(1.0)  # nothing is left to be pushed
    cluster.start("b")
    store = cluster.stores["b"]
    cluster.run_until(lambda: store.heads(JOB).get(key()) == 4000, "the log")


async def test_long_jobs_that_are_looked_at_in_turn_are_read_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = HistoryStore(tmp_path)
    for job_id in ("job-1", "job-2"):
        train(store, range(1, 3001), job_id, portion=1000)
    decoded: list[bytes] = []

    def counted(raw: bytes) -> MetricRecord:
        decoded.append(raw)
        return decode_metric(raw)

    monkeypatch.setattr(queries, "decode_metric", counted)
    monkeypatch.setattr(queries, "THINNED_POINTS", 500)
    asked = HistoryQueries(store, index_points=4000)
    for _ in range(5):
        for job_id in ("job-1", "job-2"):
            found = await asked.metric_series(job_id, "loss", max_points=400)
            assert (found.total, len(found.points)) == (3000, 400)
            assert max(point.value for point in found.points) == 1e6
    assert len(decoded) == 2 * 3000
    closer = await asked.metric_series("job-1", "loss", from_step=100, to_step=300)
    assert [point.step for point in closer.points] == list(range(100, 301))
    assert len(decoded) == 3 * 3000, "a closer look reads it once more"
