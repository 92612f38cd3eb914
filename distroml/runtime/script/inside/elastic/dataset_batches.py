"""A registered dataset as an endless iterator, whose batches are the same on any number of ranks."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import msgspec

from distroml.errors import DistroMLError, InvalidDataset
from distroml.runtime.control.worker_side.data_waits import waited_here_s
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.feed import Feed
from distroml.runtime.script.inside.elastic.batches import Batches
from distroml.runtime.training.batches.collated import Collate


class _Interrupted(Exception):
    """A failure interrupted the step while it was waiting for data."""


class DatasetBatches(Batches):
    """An endless iterator over one rank's batches of a ``distroml.dataset``, returned by ``Run.batches``.

    Its only state is the number of batches consumed.

    Args:
        place: returns the current rank and world size.
        is_interrupted: returns whether a failure has interrupted the current step.
        waited: called with the seconds spent waiting for each batch.
    """

    def __init__(
        self,
        dataset: Dataset,
        schedule: Schedule,
        place: Callable[[], tuple[int, int]],
        is_interrupted: Callable[[], bool],
        waited: Callable[[float], None],
        *,
        seed: int,
        collate: Collate | None,
    ) -> None:
        if schedule.batches_per_epoch == 0:
            raise InvalidDataset(
                f"{dataset!r} has fewer samples than batch_size ({schedule.batch_size}), and drop_last leaves them out."
            )
        self._schedule, self._place, self._is_interrupted = schedule, place, is_interrupted
        self._collate, self._waited = collate or dataset.collate, waited
        self._feed = Feed(dataset, schedule, seed)
        weakref.finalize(self, self._feed.close)
        self._names = " + ".join(member.name for member in dataset.members)
        lanes = [member.chosen_lanes for member in dataset.members]
        self._order = msgspec.json.encode([dataset.digest, lanes, schedule, seed]).decode()
        self.sharded = False
        self._go_to(0)
        self._samples: list[Any] = []
        self.batches_per_epoch = schedule.batches_per_epoch
        self.weight = 1.0
        """The weight of this rank's mean loss on the last batch.

        With this factor, the mean over the ranks equals the mean over the global batch. It is 1 if all ranks have equal
        shares, and 0 if no sample was left for this rank, which then received another rank's samples as padding.
        """

    def __next__(self) -> Any:
        rank, world_size = self._place()
        first, last = self._schedule.span(self._schedule.cursor(self._taken))
        before_s = waited_here_s()
        try:
            (share,) = self._feed.take(self._taken, [rank], world_size, self._leave_if_interrupted)
        except _Interrupted:
            # The loop body must run to its end and is then rolled back, so any batch will do.
            return self._collate(self._samples)
        self._waited(waited_here_s() - before_s)
        self._go_to(self._taken + 1)
        self._samples = share.samples
        self.weight = 0.0 if share.is_stand_in else len(share.samples) * world_size / (last - first)
        return self._collate(share.samples)

    def state_dict(self) -> dict[str, Any]:
        return {"taken": self._taken, "order": self._order, "datasets": self._names}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state.get("order") != self._order:
            raise DistroMLError(
                f"The saved state has read {state.get('datasets', 'another loader')}, and the script now reads {self._names} "
                "with other contents, sample order, batch_size, drop_last or seed. Use the previous ones, or remove the saved state."
            )
        self._go_to(state["taken"])

    def _go_to(self, taken: int) -> None:
        self._taken, self.epoch = taken, self._schedule.cursor(max(0, taken - 1)).epoch

    def _leave_if_interrupted(self) -> None:
        if self._samples and self._is_interrupted():
            raise _Interrupted
