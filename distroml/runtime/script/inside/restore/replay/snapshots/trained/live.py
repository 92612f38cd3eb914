"""Live memory snapshots, which refer to the script's own tensors instead of copying them.

Only the weights are copied, before the update overwrites them. A newcomer replays the forward and backward pass with
that copy. It then adopts the result of the update from a survivor, so it never needs the optimizer's earlier state.
This works only while one update per step is all that changes the tensors. A change that can be intercepted, such as a
second update, turns the snapshots into copies in time. Other changes make them unusable.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.model.layout.obstacles import GivenUp, Obstacle
from distroml.runtime.script.inside.restore.replay.snapshots.fingerprint import Fingerprint
from distroml.runtime.script.inside.restore.replay.snapshots.trained.hooks import UpdateHooks
from distroml.runtime.script.inside.restore.replay.snapshots.trained.old_weights import OldWeights
from distroml.runtime.script.inside.restore.replay.snapshots.trained.tensors import (
    Trained,
    slots_of,
)
from distroml.runtime.script.inside.state.capture.memory import host_copies
from distroml.runtime.script.inside.state.capture.optimizers import states_of

UPDATE_TIMEOUT_S = 60.0
"""The longest time that a recovery waits for a running update. An update that raised never finishes."""
CHANGED_OUTSIDE = "its weights or its optimizer's state change outside of the optimizer's step"
CHANGES_GRADIENTS = "its optimizer's step changes the gradients"


class Recovery(Protocol):
    """The part of the ``Member`` interface that live snapshots use."""

    def steady(self) -> AbstractContextManager[object]: ...
    def restart(self, obstacle: Obstacle) -> NoReturn: ...


class Fingerprints(NamedTuple):
    weights: Fingerprint
    slots: Fingerprint

    @classmethod
    def of(
        cls, weights: dict[str, Tensor], optimizer: Optimizer, *, is_trial: bool
    ) -> Fingerprints:
        slots = Fingerprint(slots_of(optimizer))
        return cls(Fingerprint(weights.values(), is_thorough=is_trial), slots)

    def retake(self) -> Fingerprints:
        return Fingerprints(self.weights.retake(), self.slots.retake())

    def matches(self, other: Fingerprints) -> bool:
        return self.weights.matches(other.weights) and self.slots.matches(other.slots)


@dataclass
class _Step:
    boundary: int
    weights: dict[str, Tensor]
    groups: list[dict[str, Any]]
    """The optimizer's settings at the start of the step. A scheduler may change them before the update."""
    old_weights: OldWeights | None
    """The copy of the weights before the update, or None in a trial and if the update is adopted."""
    adopted: Trained | None
    """A survivor's result of the update, held until this process reaches the update."""
    is_trial: bool
    is_updated: bool = False
    gradients: Fingerprint | None = None


class LiveSnapshots:
    """A watcher of one optimizer that keeps the live snapshots in ``kept`` valid, or removes them.

    A recovery calls ``is_usable`` from its own thread, and no update starts until the recovery is over. All other
    methods run on the script's thread.

    Args:
        kept: the snapshots by step boundary.
        conclude: receives the reason why snapshots must be copies from now on, or an empty string after a successful
            trial.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        kept: dict[int, Trained],
        recovery: Recovery,
        conclude: Callable[[str], None],
    ) -> None:
        self._optimizer, self._kept = optimizer, kept
        self._recovery, self._conclude = recovery, conclude
        self._hooks = UpdateHooks(optimizer, self)
        self._live: set[int] = set()
        self._step: _Step | None = None
        self._expected: Fingerprints | None = None
        """The fingerprints of the tensors at the start of the step, or after its update."""
        self._deferred: list[Callable[[], bool]] = []
        """Comparisons deferred to the next step boundary, to avoid a device synchronization within the step."""
        self._is_settled = threading.Event()
        """An event that is set unless an update is running."""
        self._is_settled.set()
        self._updated_on_device: torch.Event | None = None

    def is_usable(self, boundary: int) -> bool:
        """Wait for an update that is under way, and return whether the snapshot of ``boundary`` can be sent."""
        if boundary in self._live and not self._is_settled.wait(UPDATE_TIMEOUT_S):
            return False
        if self._updated_on_device is not None:
            self._updated_on_device.synchronize()
        return boundary not in self._live or self._is_intact()

    def fingerprints(self, weights: dict[str, Tensor], *, is_trial: bool) -> Fingerprints:
        """Return the fingerprints of the current weights and optimizer state, reusing cached ones if possible."""
        known, slots = self._expected, slots_of(self._optimizer)
        if known and known.weights.covers(weights.values()) and known.slots.covers(slots):
            return known
        return Fingerprints.of(weights, self._optimizer, is_trial=is_trial)

    def begin_step(
        self,
        boundary: int,
        weights: dict[str, Tensor],
        old_weights: OldWeights | None = None,
        adopted: Trained | None = None,
    ) -> None:
        """Store an uncopied (live) memory snapshot for ``boundary``, and start watching the step.

        ``old_weights`` copies the weights before the update, and ``adopted`` is a survivor's result of that update.
        With neither, nothing is stored, and the step is only watched to test whether live snapshots would be safe.
        """
        is_trial = old_weights is None and adopted is None
        self._expected = self.fingerprints(weights, is_trial=is_trial)
        (state,) = states_of([self._optimizer])
        groups = copy.deepcopy(state["param_groups"])
        self._step = _Step(boundary, weights, groups, old_weights, adopted, is_trial)
        self._hooks.move_inwards()
        if not is_trial:
            self._kept[boundary] = adopted or Trained.of(
                weights, [state | {"param_groups": groups}]
            )
            self._live = (self._live & self._kept.keys()) | {boundary}
            self._hooks.watch_state()

    def allow_reading(self) -> None:
        """Stop watching for uses of the optimizer's state, since the step is over."""
        self._hooks.unwatch_state()

    def end_step(self) -> None:
        """Check that nothing but the update has changed the state since the last step boundary."""
        step = self._step
        self._stop_step("it has left out an update that the lost rank made")
        if step is not None and step.is_trial and self._expected is not None:
            self._expected = None
            if step.is_updated:
                self._conclude("")

    def end_training(self) -> None:
        """Copy the live weights, because scripts may now load their best weights or merge LoRA adapters.

        References to device memory are released, so that the script can free it.
        """
        if not self._live:
            self.close()
            return
        with self._recovery.steady():
            self.end_step()
            self._copy_live(shares_host_slots=True)
            slots = (slot for boundary in self._live for slot in self._kept[boundary].slots)
            self._expected = Fingerprints(Fingerprint([]), Fingerprint(slots))

    def close(self) -> None:
        """Stop following the optimizer, once no live snapshot is needed."""
        self._live, self._expected = set(), None
        self._stop_step("it has fallen back")

    def detach(self, reason: str = "") -> None:
        """Turn the live snapshots into copies. With a ``reason``, later ones will be copies too."""
        self._stop_step(reason)
        self._copy_live(shares_host_slots=False)
        self._live, self._expected = set(), None
        if reason:
            self._conclude(reason)

    # --- called by the optimizer's hooks -----------------------------------------------------------------------

    def before_use_of_state(self) -> None:
        with self._recovery.steady():
            self.detach("it uses its optimizer's state before the optimizer's step")

    def before_update(self) -> None:
        if self._expected is None:
            return
        with self._recovery.steady():
            step, expected = self._step, self._expected
            if reason := self._why_irregular(step):
                self.detach(reason)
                return
            assert step is not None
            current = expected.weights.retake()
            self._deferred.append(lambda: expected.weights.matches(current))
            if step.old_weights is not None:
                copies = step.old_weights.finish()
                # A device copies during the step, in which a script may add noise to its weights and take it away again.
                self._deferred.append(
                    lambda: Fingerprint(copies.values()).sample == expected.weights.sample
                )
            elif step.adopted is not None:
                self._hooks.skip_update()
            else:
                gradients = (weight.grad for weight in step.weights.values())
                step.gradients = Fingerprint(grad for grad in gradients if grad is not None)
            step.is_updated = True
            self._is_settled.clear()

    def after_update(self) -> None:
        if (step := self._step) is None or self._is_settled.is_set():
            return
        if (adopted := step.adopted) is not None:
            assert adopted.updated is not None
            with torch.no_grad():
                for name, weight in step.weights.items():
                    weight.copy_(adopted.updated[name])
            step.adopted = None
            self._keep_updated(step, adopted.weights)
        elif step.old_weights is not None:
            self._keep_updated(step, step.old_weights.finish())
        self._expected = Fingerprints.of(step.weights, self._optimizer, is_trial=step.is_trial)
        gradients, step.gradients = step.gradients, None
        self._is_settled.set()
        if gradients is not None and gradients.sample != gradients.retake().sample:
            with self._recovery.steady():
                self.detach(CHANGES_GRADIENTS)

    def _why_irregular(self, step: _Step | None) -> str:
        """Return why the upcoming optimizer update would invalidate a live snapshot, or "" if it would not."""
        if step is None or step.is_updated:
            return "it makes several updates in a step"
        if step.boundary - 1 in self._kept:
            return "it makes an update without an exchange of gradients"
        unscales = getattr(self._optimizer, "grad_scale", None) is not None
        return CHANGES_GRADIENTS if unscales else ""

    def _keep_updated(self, step: _Step, old_weights: dict[str, Tensor]) -> None:
        if step.boundary in self._kept:
            states = [states_of([self._optimizer])[0] | {"param_groups": step.groups}]
            self._kept[step.boundary] = Trained.of(old_weights, states)._replace(
                updated=step.weights
            )
        device = next(iter(step.weights.values())).device
        if device.type != "cpu":
            self._updated_on_device = torch.accelerator.current_stream(device).record_event()

    def _is_intact(self) -> bool:
        if self._expected is None:
            return True
        try:
            # The first comparison waits for the device, and so for the copies that the others read.
            is_same = self._expected.matches(self._expected.retake())
        except (RuntimeError, ValueError):  # the script has taken its tensors apart
            return False
        return is_same and self._is_settled.is_set() and all(check() for check in self._deferred)

    def _stop_step(self, reason: str) -> None:
        """Stop following the step, and remove the live snapshots if their tensors have changed."""
        self._hooks.unwatch_state()
        step, self._step = self._step, None
        if step is not None and step.adopted is not None:
            self._recovery.restart(GivenUp.UPDATE_NOT_TAKEN(cause=reason))
        if step is not None and step.old_weights is not None:
            step.old_weights.wait()
        if not self._is_intact():
            for boundary in self._live:
                self._kept.pop(boundary, None)
            self._live, self._expected = set(), None
            self._conclude(CHANGED_OUTSIDE)
        self._deferred = []
        self._is_settled.set()

    def _copy_live(self, *, shares_host_slots: bool) -> None:
        self._live &= self._kept.keys()
        for boundary in self._live:
            live = self._kept[boundary]
            slots = [slot.to("cpu", copy=not shares_host_slots) for slot in live.slots]
            if live.updated is None:
                self._kept[boundary] = live._replace(weights=host_copies(live.weights), slots=slots)
            else:
                self._kept[boundary] = live._replace(updated=host_copies(live.updated), slots=slots)
