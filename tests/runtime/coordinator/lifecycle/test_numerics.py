"""What stays, and what a job's reason, result and document say, after NaN or hosts that round differently."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.consensus.state import decode_state, encode_state
from distroml.model import Platform, PlatformUse
from distroml.model import commands as c
from distroml.model.nodes.platforms import MAX_PLATFORMS, with_step
from distroml.runtime.coordinator.checkpoints.retention import surplus
from distroml.spec import Checkpointing
from tests.builders import Log, commit, running
from tests.runtime.coordinator.scenes import Scene

XEON = Platform(processor="Xeon", instructions="AVX512", torch="2.9", threads=1, rounding="1")
EPYC = Platform(processor="EPYC", instructions="AVX2", torch="2.9", threads=4, rounding="2")
ENDED = "2 workers finished at step 100 with the same state"


def going(log: Log) -> list[int]:
    return [one.step for one in surplus(log.state, log.job())]


def test_the_last_finite_checkpoint_stays_until_there_is_a_newer_one() -> None:
    log = running(Log(), checkpointing=Checkpointing(keep_last=1))
    for step, finite in ((10, True), (20, True), (30, False), (40, False)):
        log.ok(commit(step, finite=finite))
    assert going(log) == [10, 30]
    assert "last finite one" in log(c.RemoveCheckpoint(job_id="job-1", step=20)).outcome.detail
    log.ok(commit(50, finite=True))
    assert going(log) == [10, 20, 30, 40]


def test_non_finite_checkpoint_is_never_the_best() -> None:
    log = running(Log(), checkpointing=Checkpointing(keep_last=1, keep_best=1))
    for step, metric, finite in (
        (10, 2.0, True),
        (20, 3.0, True),
        (30, 1.0, False),
        (40, None, False),
    ):
        log.ok(commit(step, metric=metric, finite=finite))
    assert going(log) == [30]
    log.ok(commit(50, metric=1.5, finite=True))
    log.ok(commit(60, metric=4.0, finite=True))
    assert going(log) == [10, 20, 30, 40], "a later one can still be the best"


def ended(*finite: bool | None, **outcome: Any) -> Scene:
    scene = Scene("a", "b").running("a", "b")
    for step, one in zip((50, 100), finite, strict=True):
        scene.log.ok(commit(step, finite=one))
    for rank in (0, 1):
        scene.finish(rank, checkpoint_step=100, **outcome)
    scene.step()
    return scene


@pytest.mark.parametrize(
    ("earlier", "said"),
    [
        (
            True,
            "its last finite checkpoint, of step 50, is kept, and that of step 100 is not finite",
        ),
        (
            None,
            "its last checkpoint that may be finite, of step 50, is kept, and that of step 100 is not finite",
        ),
        (False, "none of its checkpoints is finite"),
    ],
)
def test_the_reason_names_the_first_step_and_what_is_left(earlier: bool | None, said: str) -> None:
    scene = ended(earlier, False, not_finite_step=61)
    job = decode_state(encode_state(scene.log.state)).jobs["job-1"]
    assert (job.status, job.incidents, job.result.not_finite_step) == ("COMPLETED", (), 61)
    assert job.reason == f"{ENDED}; the loss was first not finite at step 61; {said}"


def test_a_job_that_fails_after_nan_names_its_step_too() -> None:
    scene = Scene("a", "b").running("a", "b", max_restarts=0)
    scene.change(0, not_finite_step=61)
    scene.dies(1)
    scene.step()
    assert scene.job().status == "FAILED"
    assert scene.job().reason.endswith("; the loss was first not finite at step 61")


def test_the_reason_names_platforms_only_if_they_round_differently() -> None:
    unlike = PlatformUse(XEON, 1), PlatformUse(EPYC, 20, 70)
    assert ended(True, True, platforms=unlike).job().reason == (
        f"{ENDED}; its exact result depends on hosts that round differently: Xeon (AVX512), torch 2.9, 1 thread in steps 1 to 100 and "
        "EPYC (AVX2), torch 2.9, 4 threads in steps 20 to 70"
    )
    alike = PlatformUse(XEON, 1), PlatformUse(replace(XEON, processor="Core"), 1)
    job = ended(True, True, platforms=alike).job()
    assert (job.reason, job.result.platforms) == (ENDED, alike)


def test_a_platform_keeps_its_first_and_its_last_step() -> None:
    uses = with_step(with_step((), [XEON, EPYC, XEON], 1), [XEON], 5)
    assert with_step(uses, [XEON], 9) == (PlatformUse(EPYC, 1, 4), PlatformUse(XEON, 1))
    assert with_step(uses, [EPYC], 9) == (PlatformUse(EPYC, 1), PlatformUse(XEON, 1, 8))
    many = [replace(XEON, threads=count) for count in range(2, 100)]
    assert len(with_step(uses, many, 9)) == MAX_PLATFORMS
