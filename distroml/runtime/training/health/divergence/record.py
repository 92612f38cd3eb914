"""The checkpointed state of spike detection, for jobs with ``health.on_divergence``."""

from __future__ import annotations

from msgspec import Struct

from distroml.runtime.training.health.divergence.detector import History


class SpikeRecord(Struct, frozen=True, omit_defaults=True):
    """A run's loss history and pending spikes, identical on all ranks that have completed the same step."""

    data: str = ""
    """An identifier of the dataset and batch size. Losses on other data are not comparable."""
    histories: tuple[History, ...] = ()
    """The loss history of each call of ``dist.backward`` in a step."""
    began_step: int | None = None
    """The step at which this job took over the state, which limits rollbacks. None until it has started."""
    unlogged: tuple[tuple[int, int], ...] = ()
    """The generation and step of each skipped spike that is not yet known to be in the replicated log."""
    overdue: str = ""
    """The description of a spike in the latest step, whose update could not be prevented."""

    def history_of(self, call: int) -> History:
        return self.histories[call] if call < len(self.histories) else History()

    def in_another_job(self) -> SpikeRecord:
        return SpikeRecord(self.data, self.histories)
