"""What a job with ``health.on_divergence`` keeps in its state, and so in its checkpoints."""

from __future__ import annotations

from msgspec import Struct

from distroml.runtime.training.health.divergence.detector import History


class SpikeRecord(Struct, frozen=True, omit_defaults=True):
    """The same on all ranks that have completed the same step."""

    data: str = ""
    """What the losses are of. Those of other data say nothing."""
    histories: tuple[History, ...] = ()
    """One for each call of ``dist.backward`` in a step."""
    began_step: int | None = None
    """Where this job took over the state, which it cannot go back behind; None: it is about to."""
    unlogged: tuple[tuple[int, int], ...] = ()
    """Generation and step of the skipped spikes that the log was not yet known to have."""
    overdue: str = ""
    """What was wrong with the newest step, whose update could not be held back."""

    def history_of(self, call: int) -> History:
        return self.histories[call] if call < len(self.histories) else History()

    def in_another_job(self) -> SpikeRecord:
        return SpikeRecord(self.data, self.histories)
