"""What a worker says goes into its fact, bounded and under the generation that it is about."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.model import FailureKind
from distroml.model.jobs.health import JobHealth, Remedy, RunHealth
from distroml.model.reports import Former, WorkerFact, WorkerPhase
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.agent.processes.worker_facts import MAX_ANOMALIES, ProtocolViolation
from distroml.runtime.agent.processes.worker_server import MAX_WRITE_BACKLOG_BYTES
from distroml.runtime.control import messages as control
from distroml.runtime.control.messages import Join
from distroml.runtime.control.protocol import address_key
from tests.consensus.handlers.test_anomalies import anomaly
from tests.runtime.coordinator.scenes import shard


class Line:
    """A control connection that is only written to."""

    def __init__(self) -> None:
        self.sent: list[object] = []

    def send(self, message: object) -> None:
        self.sent.append(message)


def join(generation: int, rank: int = 0, *, at_boundary: bool = False) -> Join:
    return Join(
        generation=generation,
        rank=rank,
        local_rank=0,
        world_size=2,
        checkpoint=None,
        at_boundary=at_boundary,
    )


def training(tmp_path: Path) -> LocalWorker:
    fact = WorkerFact(job_id="j", run_id="r", generation=1, rank=1, phase=WorkerPhase.TRAINING)
    local = LocalWorker(fact, tmp_path / "log", 0.0, join(1, 1))
    local.link = Line()  # type: ignore[assignment]
    return local


def progress(generation: int) -> control.Progress:
    return control.Progress(generation=generation, phase=WorkerPhase.CONNECTING, step=13, epoch=0)


def parks(local: LocalWorker) -> None:
    """Make the worker leave its first generation in an orderly way."""
    local.take(control.Parked(generation=1, step=13, at=50.0, reason="moves on"))


def test_what_a_rank_saved_before_a_planned_change_stays_known(tmp_path: Path) -> None:
    local = training(tmp_path)
    local.take(control.ShardDurable(generation=1, shard=shard(1, 6)))
    local.send_join(join(2, 0, at_boundary=True), leaving=1)
    parks(local)
    local.send_join(join(2, 0), leaving=1)
    local.take(progress(2))
    assert local.fact.shards == ()
    assert local.take(control.ShardDurable(generation=1, shard=shard(1, 12)))
    assert local.take(control.ShardAbandoned(generation=1, step=18, reason="no space"))
    assert local.fact.former == Former(
        generation=1, rank=1, shards=(shard(1, 6), shard(1, 12)), abandoned=((18, "no space"),)
    )
    local.forget_shards({6})
    assert local.fact.former is not None
    assert local.fact.former.shards == (shard(1, 12),)
    assert local.stale_frames == 0


def test_what_a_rank_saved_before_it_was_told_of_a_planned_change_stays_known(
    tmp_path: Path,
) -> None:
    local = training(tmp_path)
    local.take(control.ShardDurable(generation=1, shard=shard(1, 6)))
    parks(local)
    local.send_join(join(2, 0), leaving=1)
    assert local.fact.former == Former(generation=1, rank=1, shards=(shard(1, 6),))


def test_what_a_rank_saved_stays_known_when_the_change_is_undone_after_it_has_left(
    tmp_path: Path,
) -> None:
    local = training(tmp_path)
    local.take(control.ShardDurable(generation=1, shard=shard(1, 6)))
    local.send_join(join(2, 0, at_boundary=True), leaving=1)
    local.take(progress(2))
    local.send_join(join(3, 1), leaving=1)
    assert (local.fact.generation, local.fact.rank) == (3, 1)
    assert local.fact.former == Former(generation=1, rank=1, shards=(shard(1, 6),))


def test_shard_from_a_failed_generation_is_stale(tmp_path: Path) -> None:
    local = training(tmp_path)
    local.send_join(join(2))
    assert not local.take(control.ShardDurable(generation=1, shard=shard(1, 12)))
    assert (local.fact.former, local.stale_frames) == (None, 1)


def test_a_shard_whose_copies_are_made_later_counts_where_it_belongs(tmp_path: Path) -> None:
    local = training(tmp_path)
    for step in (6, 12, 18):
        local.begin_copying(step)
    assert local.fact.copying == (6, 12, 18)
    local.end_copying(6, control.ShardDurable(generation=1, shard=shard(1, 6)))
    assert (local.fact.shards, local.fact.copying) == ((shard(1, 6),), (12, 18))
    local.send_join(join(2, 0, at_boundary=True), leaving=1)
    local.take(progress(2))
    local.end_copying(12, control.ShardDurable(generation=1, shard=shard(1, 12)))
    local.end_copying(18, control.ShardAbandoned(generation=1, step=18, reason="slow"))
    assert local.fact.former == Former(
        generation=1, rank=1, shards=(shard(1, 6), shard(1, 12)), abandoned=((18, "slow"),)
    )
    assert (local.fact.shards, local.fact.copying, local.stale_frames) == ((), (), 0)


def test_a_shard_is_stale_when_its_generation_failed_while_copies_were_made(
    tmp_path: Path,
) -> None:
    local = training(tmp_path)
    local.begin_copying(6)
    local.send_join(join(2))
    local.end_copying(6, control.ShardDurable(generation=1, shard=shard(1, 6)))
    assert (local.fact.shards, local.fact.copying, local.stale_frames) == ((), (), 1)


def test_has_state_follows_the_workers_last_parked_message(tmp_path: Path) -> None:
    local = training(tmp_path)
    local.update(phase=WorkerPhase.CONNECTING)
    local.take(
        control.Parked(generation=1, step=13, at=50.0, reason="peers are gone", has_state=False)
    )
    assert not local.fact.has_state
    local.send_join(join(2, 0))
    local.take(control.Parked(generation=2, step=14, at=51.0, reason="peers are gone"))
    assert local.fact.has_state
    local.send_join(join(3, 0))
    assert local.fact.has_state, "it takes it along"


def test_vacate_is_sent_once_per_generation(tmp_path: Path) -> None:
    local = training(tmp_path)
    for _ in range(2):
        local.send_vacate(1, None, 0.0)
    assert local.link is not None
    assert local.link.sent == [control.Vacate(generation=1)]  # type: ignore[attr-defined]


def test_the_keys_of_the_largest_job_come_in_frames_that_the_worker_takes(tmp_path: Path) -> None:
    """Each of 1,024 ranks publishes some 8 KiB; a worker that connects last is told all of them at once."""
    local = training(tmp_path)
    assert isinstance(local.link, Line)
    keys = {address_key(1, rank): bytes(8346) for rank in range(1024)}
    local.send_keys(keys)
    frames = b"".join(control.encode_frame(message) for message in local.link.sent)  # type: ignore[arg-type]
    assert len(frames) < MAX_WRITE_BACKLOG_BYTES
    heard: dict[str, bytes] = {}
    for message in control.FrameReader[control.RendezvousKeys](control.RendezvousKeys).feed(frames):
        heard |= message.keys
    assert heard == keys
    local.link.sent.clear()
    local.send_keys(keys)
    assert local.link.sent == []


def test_a_flood_of_anomalies_loses_no_skip_and_no_rollback(tmp_path: Path) -> None:
    local, rollback = training(tmp_path), anomaly(1, Remedy.ROLL_BACK)
    for found in (rollback, *(anomaly(step, skips=((step, step),)) for step in range(2, 500))):
        local.take(control.AnomalyFound(anomaly=found))
    held = local.fact.anomalies
    assert (len(held), held[0]) == (MAX_ANOMALIES, rollback)
    assert step_ranges.merged(*(one.skips for one in held)) == ((2, 499),)
    local.forget_anomalies(JobHealth(recorded=tuple(one.key for one in held[1:])))
    assert local.fact.anomalies == (rollback,)


@pytest.mark.parametrize("fields", [{"kind": FailureKind.EXIT}, {"skips": ((3, 2),)}, {"step": -1}])
def test_an_anomaly_that_the_log_could_not_take_is_a_violation(tmp_path: Path, fields) -> None:
    with pytest.raises(ProtocolViolation):
        training(tmp_path).take(control.AnomalyFound(anomaly=anomaly(**fields)))


def test_a_state_from_before_a_rollback_is_not_reported_however_late_it_parks(
    tmp_path: Path,
) -> None:
    local = training(tmp_path)
    parks(local)
    local.send_join(replace(join(2), health=RunHealth(valid_since=2)))
    parks(local)
    assert (local.fact.has_state, local.fact.step) == (False, 0)
