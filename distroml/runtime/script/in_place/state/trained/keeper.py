"""Keeps the trained weights and the optimizers' state of the last two tops, and decides whether to copy them.

A small state is copied at each top. So is a large one until its first update, as a trial: if nothing else has changed it in that step,
later snapshots are live.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.script.in_place.state.trained.hooks import why_not_skippable
from distroml.runtime.script.in_place.state.trained.live import LiveSnapshots, Recovery
from distroml.runtime.script.in_place.state.trained.old_weights import OldWeights
from distroml.runtime.script.in_place.state.trained.tensors import Trained, slots_of
from distroml.runtime.script.snapshots import pickling
from distroml.runtime.script.snapshots.digests import checksum_of
from distroml.runtime.script.snapshots.memory import Memory
from distroml.runtime.script.snapshots.optimizers import restore_optimizers, states_of

MAX_COPIED_BYTES = 16 * 2**20
"""Up to this size of the trained weights, copying the whole state costs about as much as watching it."""


class Checks(NamedTuple):
    """What ranks compare of their weights and optimizers, as in a ``Note``. It does not depend on whether a rank's snapshots are live."""

    sample: int
    checksum: int | None


class Keeper:
    """Holds a ``Trained`` for each top that is kept. A recovery calls ``get`` from its own thread."""

    def __init__(self, optimizers: Sequence[Optimizer], recovery: Recovery) -> None:
        self._optimizers, self._recovery = optimizers, recovery
        self.why_copied: str | None = None
        """Why a large state is copied from now on. It is empty if snapshots are live, and None until a trial has shown which."""
        self._memories = [Memory(), Memory()]
        self._kept: dict[int, Trained] = {}
        self._live: LiveSnapshots | None = None
        self._received: tuple[Trained, int] | None = None
        """In a new process, until its first ``take``: an update to adopt, and the lost rank's sample."""

    def take(
        self, top: int, weights: dict[str, Tensor], *, thorough: bool, variable_bytes: int
    ) -> Checks:
        """Keep the state at a new top.

        Args:
            variable_bytes: the size of the script's large variables and buffers, which snapshots copy too.
        """
        size_bytes = sum(weight.nbytes for weight in weights.values())
        is_small = size_bytes <= MAX_COPIED_BYTES
        if reason := "" if is_small else why_not_skippable(self._optimizers):
            self.conclude(reason)
        if is_small or reason:
            memory = self._copy(top, weights)
            return Checks(memory.sample(), memory.checksum() if thorough else None)
        if len({weight.device for weight in weights.values()}) > 1:
            self.conclude("its weights are on several devices")
        elif variable_bytes >= size_bytes // 2:  # scripts swap an average in for an evaluation
            self.conclude("its variables may hold other weights, such as an average")
        return self._take_large(top, weights, thorough=thorough)

    def get(self, top: int) -> Trained | None:
        """Return the state of a top, unless the script has changed a live one."""
        if top not in self._kept or (self._live is not None and not self._live.is_usable(top)):
            return None
        return self._kept[top]._replace(why_copied=self.why_copied)

    def restore(self, trained: Trained, lost_sample: int) -> None:
        """Give the optimizers of a new process their state. They take over the memory in which it has arrived."""
        slots = pickling.Apart(trained.slots, copies=False)
        restore_optimizers(self._optimizers, lambda: slots.loads(trained.optimizers))
        self.why_copied = trained.why_copied
        self._received = None if trained.updated is None else (trained, lost_sample)

    def conclude(self, reason: str) -> None:
        """Copy the state from the next top on, for this reason. An empty one says that the trial has passed."""
        self.why_copied = self.why_copied or reason

    def drop_before(self, top: int) -> None:
        for older in [kept for kept in self._kept if kept < top]:
            del self._kept[older]

    def end_step(self) -> None:
        """Call this at a top, before anything there reads the optimizers."""
        if self._live is not None:
            self._live.end_step()

    def end_training(self) -> None:
        if self._live is not None:
            self._live.end_training()

    def close(self) -> None:
        """Keep nothing any more."""
        self._kept.clear()
        self._memories.clear()
        if self._live is not None:
            self._live.close()

    def _take_large(self, top: int, weights: dict[str, Tensor], *, thorough: bool) -> Checks:
        (optimizer,) = self._optimizers
        if self._live is None:
            self._live = LiveSnapshots(optimizer, self._kept, self._recovery, self.conclude)
        received, self._received = self._received, None
        if self.why_copied != "" and received is None:
            self._copy(top, weights)
        found = self._live.fingerprints(weights, is_trial=False)
        if received is not None:
            self._live.begin_step(top, weights, adopted=received[0])
            # Its optimizer is an update ahead, so only the weights can be compared at this top.
            return Checks(found.weights.sample << 32 | received[1] % 2**32, None)
        whole = checksum_of([*weights.values(), *slots_of(optimizer)]) if thorough else None
        checks = Checks(found.weights.sample << 32 | found.slots.sample, whole)
        if self.why_copied is None:
            self._live.begin_step(top, weights)
        elif not self.why_copied:
            self._live.begin_step(top, weights, OldWeights(weights, self._memories))
        return checks

    def _copy(self, top: int, weights: dict[str, Tensor]) -> Memory:
        if self._live is not None:
            self._live.detach()
        self._memories.reverse()
        shared = Trained.of(weights, states_of(self._optimizers))
        copies = self._memories[0].copy([*weights.values(), *shared.slots])
        self._kept[top] = shared._replace(
            weights=dict(zip(weights, copies, strict=False)), slots=copies[len(weights) :]
        )
        return self._memories[0]
