"""Storage of the trained weights and optimizer state of the last two step boundaries.

A small state is copied at each boundary. A large state is copied until its first update, as a trial: if nothing else
changed it in that step, later memory snapshots are live, which means that they refer to the script's own tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.script.inside.restore.replay.snapshots.trained.hooks import why_not_skippable
from distroml.runtime.script.inside.restore.replay.snapshots.trained.live import (
    LiveSnapshots,
    Recovery,
)
from distroml.runtime.script.inside.restore.replay.snapshots.trained.old_weights import OldWeights
from distroml.runtime.script.inside.restore.replay.snapshots.trained.tensors import (
    Trained,
    slots_of,
)
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.addresses import OPTIMIZERS, Targets
from distroml.runtime.script.inside.state.capture.digests import checksum_of
from distroml.runtime.script.inside.state.capture.memory import Memory
from distroml.runtime.script.inside.state.capture.optimizers import restore_optimizers, states_of

MAX_COPIED_BYTES = 16 * 2**20
"""The size of the trained weights up to which copying the state costs about as much as watching it."""


class Checks(NamedTuple):
    """The checksums of weights and optimizer state for a ``Note``, identical for live and copied snapshots."""

    sample: int
    checksum: int | None


class Keeper:
    """The store of trained weights and optimizer state for each retained step boundary.

    A recovery calls ``get`` from another thread.
    """

    def __init__(self, optimizers: Sequence[Optimizer], recovery: Recovery) -> None:
        self._optimizers, self._recovery = optimizers, recovery
        self.why_copied: str | None = None
        """The reason why a large state must be copied in each step.

        It is empty if snapshots may reference the script's tensors, and None until a first step has been observed.
        """
        self._memories = [Memory(), Memory()]
        self._kept: dict[int, Trained] = {}
        self._live: LiveSnapshots | None = None
        self._received: tuple[Trained, int] | None = None
        """The update that a replacement process will adopt and the lost rank's sample checksum, until the first
        ``take``.
        """

    def take(
        self, boundary: int, weights: dict[str, Tensor], *, thorough: bool, variable_bytes: int
    ) -> Checks:
        """Store the state at the new ``boundary``, and return its checksums.

        Args:
            variable_bytes: the size of the script's large variables and buffers, which snapshots copy too.
        """
        size_bytes = sum(weight.nbytes for weight in weights.values())
        is_small = size_bytes <= MAX_COPIED_BYTES
        if reason := "" if is_small else why_not_skippable(self._optimizers):
            self.conclude(reason)
        if is_small or reason:
            memory = self._copy(boundary, weights)
            return Checks(memory.sample(), memory.checksum() if thorough else None)
        if len({weight.device for weight in weights.values()}) > 1:
            self.conclude("its weights are on several devices")
        elif variable_bytes >= size_bytes // 2:  # scripts swap an average in for an evaluation
            self.conclude("its variables may hold other weights, such as an average")
        return self._take_large(boundary, weights, thorough=thorough)

    def get(self, boundary: int) -> Trained | None:
        """Return the state at ``boundary``, or None if it was dropped or the script has modified it."""
        if boundary not in self._kept or (
            self._live is not None and not self._live.is_usable(boundary)
        ):
            return None
        return self._kept[boundary]._replace(why_copied=self.why_copied)

    def restore(self, trained: Trained, lost_sample: int, targets: Targets) -> None:
        """Load the received state into a replacement process's optimizers, which take ownership of its memory."""
        slots = pickling.Apart(trained.slots, copies=False)
        restore_optimizers(
            self._optimizers,
            lambda: slots.loads_into(trained.optimizers, OPTIMIZERS, targets.unshared),
        )
        self.why_copied = trained.why_copied
        self._received = None if trained.updated is None else (trained, lost_sample)

    def conclude(self, reason: str) -> None:
        """Record why the state must be copied from now on. An empty reason allows snapshots without copies."""
        self.why_copied = self.why_copied or reason

    def drop_before(self, boundary: int) -> None:
        for older in [number for number in self._kept if number < boundary]:
            del self._kept[older]

    def end_step(self) -> None:
        """Finish watching the current step. Call this at a step boundary, before anything reads the optimizers."""
        if self._live is not None:
            self._live.end_step()

    def allow_reading(self) -> None:
        if self._live is not None:
            self._live.allow_reading()

    def end_training(self) -> None:
        if self._live is not None:
            self._live.end_training()

    def close(self) -> None:
        """Free all stored state and stop watching the optimizer."""
        self._kept.clear()
        self._memories.clear()
        if self._live is not None:
            self._live.close()

    def _take_large(self, boundary: int, weights: dict[str, Tensor], *, thorough: bool) -> Checks:
        (optimizer,) = self._optimizers
        if self._live is None:
            self._live = LiveSnapshots(optimizer, self._kept, self._recovery, self.conclude)
        received, self._received = self._received, None
        if self.why_copied != "" and received is None:
            self._copy(boundary, weights)
        fingerprints = self._live.fingerprints(weights, is_trial=False)
        if received is not None:
            self._live.begin_step(boundary, weights, adopted=received[0])
            # A newcomer's optimizer is one update ahead, so only the weights can be compared here.
            return Checks(fingerprints.weights.sample << 32 | received[1] % 2**32, None)
        checksum = checksum_of([*weights.values(), *slots_of(optimizer)]) if thorough else None
        checks = Checks(fingerprints.weights.sample << 32 | fingerprints.slots.sample, checksum)
        if self.why_copied is None:
            self._live.begin_step(boundary, weights)
        elif not self.why_copied:
            self._live.begin_step(boundary, weights, OldWeights(weights, self._memories))
        return checks

    def _copy(self, boundary: int, weights: dict[str, Tensor]) -> Memory:
        if self._live is not None:
            self._live.detach()
        self._memories.reverse()
        shared = Trained.of(weights, states_of(self._optimizers))
        copies = self._memories[0].copy([*weights.values(), *shared.slots])
        self._kept[boundary] = shared._replace(
            weights=dict(zip(weights, copies, strict=False)), slots=copies[len(weights) :]
        )
        return self._memories[0]
