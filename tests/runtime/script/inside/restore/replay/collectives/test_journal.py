"""The limits of kept results, and the reuse of their memory."""

from __future__ import annotations

import pytest
import torch

from distroml.runtime.script.inside.restore.replay.collectives import journal
from distroml.runtime.script.inside.restore.replay.collectives.journal import (
    OPENING,
    Entry,
    Journal,
)
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind


def filled(*boundaries: int) -> Journal:
    kept = Journal()
    for boundary in boundaries:
        kept.add(("world", boundary), Entry(Kind.GRADIENTS.value, [], torch.zeros(100).byte()))
    return kept


def test_the_opening_stays_and_counts_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "MAX_KEPT_BYTES", 250)
    kept = filled(OPENING, 1, 2)
    assert kept.excess
    kept.drop_before(2)
    assert (kept.excess, [boundary for _, boundary in kept.sections]) == (None, [OPENING, 2])


@pytest.mark.parametrize("between_steps", [False, True])
def test_gradients_that_ddp_may_still_read_are_not_overwritten(between_steps: bool) -> None:
    kept = filled(1)
    result = kept.find(("world", 1), 0).result
    kept.drop_before(2, reuses=between_steps)
    assert (kept.host_memory(100) is result) == between_steps


def test_a_bucket_is_never_reused_and_is_copied_only_while_its_sum_is_kept() -> None:
    kept, buckets = Journal(), torch.ones(3, 100).byte().unbind()
    for boundary, bucket in zip((1, 2, 2), buckets, strict=True):
        kept.add(("world", boundary), Entry(Kind.GRADIENTS.value, [], bucket), is_borrowed=True)
    kept.drop_before(2, reuses=True)
    kept.vacate({bucket.data_ptr() for bucket in buckets[:2]}, lambda: torch.device("cpu"))
    for bucket in buckets[:2]:
        bucket.zero_()
    copied, of_another_model = (entry.result for entry in kept.sections["world", 2])
    assert copied.all()
    assert of_another_model is buckets[2]
