"""Merges the sums, maxima and masks that workers update independently in a round, which must not be averaged."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.state.changes import rules
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.strategies.asynchronous.reports import in_shard_order


def _lacks_rule(shared: Shared) -> bool:
    """Return whether ``shared`` is an integer or boolean buffer without a merge rule, which cannot be averaged."""
    is_whole = not (shared.first.is_floating_point() or shared.first.is_complex())
    return shared.rule.is_missing and shared.place.is_buffer and is_whole


class Counts:
    """Tracks a model's accumulating values through one round, and merges them across workers.

    Create it at the start of the round. A value that a step also resets belongs to its worker, and is left out.
    """

    def __init__(self, model: nn.Module) -> None:
        places = places_of(model)
        candidates = shared_of(dict(model.named_modules()), places) if places and places.all else ()
        self._all = [
            shared
            for shared in candidates
            if (shared.rule.accumulates or shared.rule is Rule.TOTAL or _lacks_rule(shared))
            and not shared.place.changes_late
        ]
        self._starts = self._now()
        self._ends: dict[int, list[Tensor]] = {}
        self._merged: list[Tensor] = []

    def note(self, worker: int) -> None:
        """Record the model's current values as those of ``worker``, which has just taken a step."""
        self._ends[worker] = self._now()

    def merge(self, group: RankGroup, samples: Sequence[int]) -> None:
        """Gather and merge the values of all workers that trained on any samples. This is a collective call."""
        if not self._all:
            return
        own_values = {
            worker: [bytes(tensor.view(torch.uint8).numpy()) for tensor in ends]
            for worker, ends in self._ends.items()
        }
        gathered = in_shard_order(gather_values(group, own_values, dict[int, list[bytes]]))
        gathered = [ends for ends, count in zip(gathered, samples, strict=True) if count]
        for shared, start, ends in zip(
            self._all, self._starts, zip(*gathered, strict=True), strict=True
        ):
            rows = torch.frombuffer(bytearray().join(ends), dtype=start.dtype).view(len(ends), -1)
            if _lacks_rule(shared):
                self._merged.append(shared.merge_shards(start, rows, torch.empty(0)))
                continue
            if len(rows) > 1 and not rules.is_unchanged(rows, start):
                notices.log_rule(shared.place)
            # Over several steps workers may well set the same element.
            merged = rules.merged(shared.rule, start, rows, torch.empty(0))
            self._merged.append(rules.last_set(rows, start) if merged is None else merged)

    def put(self) -> None:
        """Write the result of ``merge`` to the model."""
        for shared, values in zip(self._all, self._merged, strict=True):
            shared.put(values)

    def _now(self) -> list[Tensor]:
        return [shared.flat().clone() for shared in self._all]
