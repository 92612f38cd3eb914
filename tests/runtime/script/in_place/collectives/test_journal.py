"""The limits of kept results, and the reuse of their memory."""

from __future__ import annotations

import pytest
import torch

from distroml.runtime.script.in_place.collectives import journal
from distroml.runtime.script.in_place.collectives.journal import OPENING, Entry, Journal
from distroml.runtime.script.in_place.collectives.operation import Kind


def filled(*tops: int) -> Journal:
    kept = Journal()
    for top in tops:
        kept.add(("world", top), Entry(Kind.GRADIENTS.value, [], [], torch.zeros(100).byte()))
    return kept


def test_the_opening_stays_and_counts_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "MAX_KEPT_BYTES", 250)
    kept = filled(OPENING, 1, 2)
    assert kept.excess
    kept.drop_before(2)
    assert (kept.excess, [top for _, top in kept.sections]) == (None, [OPENING, 2])


@pytest.mark.parametrize("between_steps", [False, True])
def test_gradients_that_ddp_may_still_read_are_not_overwritten(between_steps: bool) -> None:
    kept = filled(1)
    kept.drop_before(2, reuses=between_steps)
    assert (kept.spare_memory(100) is not None) == between_steps
