"""The anomalies of adapters get verdicts from their reasons."""

import pytest

from distroml.model import FailureKind
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.health import Anomaly, Suspect
from distroml.runtime.inspection.verdicts.explaining import verdict_on
from tests.runtime.coordinator.scenes import Scene


@pytest.mark.parametrize(
    ("kind", "finding", "suspects", "expected"),
    [
        ("spike", "step 5: the loss is nan", (), ("not_finite", ())),
        ("spike", "step 5: the loss is 9, where 2 is usual", (), ("other", ())),
        ("slow_rank", "rank 1 on node b is slow to read its samples", (), ("slow_rank", (1,))),
        ("miscalculation", "in step 5, rank 1 on node b got other bits", (1,), ("other", (1,))),
    ],
)
def test_an_anomalys_finding_is_the_summary_and_the_rest_is_evidence(
    kind, finding, suspects, expected
):
    scene = Scene("a", "b").running("a", "b")
    anomaly = Anomaly(
        kind=FailureKind(kind),
        generation=1,
        step=5,
        reason=f"{finding}. It goes on",
        suspects=tuple(Suspect(rank=rank, node="b") for rank in suspects),
    )
    scene.log.ok(RecordAnomaly(job_id="job-1", anomaly=anomaly))
    verdict = verdict_on(scene.job(), scene.job().all_incidents[0])
    assert (verdict.kind, verdict.ranks) == expected
    assert (verdict.summary, verdict.evidence) == (finding, ("It goes on.",))
