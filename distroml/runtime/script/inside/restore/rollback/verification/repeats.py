"""Takes the ranks back to their snapshot once if their weights are spoiled, and finds out whether that recurs.

A fault that passes came from a host, and leaves no trace in the result. One that recurs belongs to the script or its data,
so the ranks go on as under torchrun, and never go back for such a fault again.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from distroml.model.jobs.evidence.repeats import (
    MAX_BATCHES,
    MAX_ORIGINS,
    Origin,
    Repeat,
    Sign,
    Spoiling,
    StepBatch,
)
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import Captured, State
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.notes import Notes
from distroml.runtime.script.inside.restore.rollback.verification import soundness
from distroml.runtime.script.inside.restore.rollback.verification.origins import StepTrace
from distroml.runtime.script.inside.restore.rollback.verification.soundness import (
    Damage,
    Replicas,
    Soundness,
)
from distroml.runtime.script.inside.restore.rollback.verification.verifier import has_exact_kernels
from distroml.runtime.training.state.values.stateful import parameters_of

GRACE_STEPS: Final = 3
"""The steps that a script gets to mend weights that are not finite, as one does that reloads a copy of its own."""
MAX_REPEATS: Final = 8
"""The most times that a run goes back."""
MAX_NAME_CHARACTERS: Final = 100


class _Testimony(NamedTuple):
    """What some ranks know about the beginning of a fault. That of the earliest ``moment`` counts."""

    moment: tuple[int, int]
    """The step of the ranks' sign, and its place within that step."""
    sign: Sign | None
    origins: list[Origin]
    number: int
    """How many ranks show it."""
    batches: list[StepBatch]
    parameter: str


class Repeats:
    """One rank's part in going back and repeating. All ranks make the same calls, at their step boundaries.

    Args:
        notes: what outlives this process. The caller writes them after each call that returns a ``Repeat``.
        is_allowed: whether the job may restart for this.
    """

    def __init__(
        self, peers: Peers, verdicts: Soundness, notes: Notes, *, is_allowed: bool
    ) -> None:
        self._peers, self._verdicts, self._notes = peers, verdicts, notes
        self._is_allowed = is_allowed and bool(log.rank().is_watched)
        self._trace: StepTrace | None = None
        self._announced: int | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether the ranks repeat steps, and so must judge their weights after each."""
        return self._notes.repeat is not None and not self._notes.repeat.is_over

    @property
    def may_go_back(self) -> bool:
        """Whether this rank would go back for a new fault."""
        last = self._notes.repeat
        is_first = last is None or (last.has_passed and self._notes.repeat_count < MAX_REPEATS)
        return self._is_allowed and is_first

    @property
    def is_open(self) -> bool:
        """Whether a fault would be looked into, by a new repeat or by the present one."""
        return self.may_go_back or self.is_under_way

    def inherit(self, known: Notes, *, has_snapshot: bool) -> None:
        """Take over what the ranks of earlier generations have noted."""
        notes = self._notes
        notes.repeat, notes.repeat_count = known.repeat, known.repeat_count
        notes.versions = known.versions
        notes.baseline = self._verdicts.baseline = known.baseline if has_snapshot else None
        if self.is_under_way and not has_snapshot:
            notes.repeat = None

    def replicas_among(self, captured: Captured, state: State) -> Replicas:
        """Return those of a snapshot's parameters that several ranks train with the same gradients."""
        if not self.is_open:
            return Replicas()
        trained = {*map(id, parameters_of(*state.optimizers))}
        candidates = {
            at: each for at, each in enumerate(captured.parameters) if id(each) in trained
        }
        places, must_agree = log.rank().summed_replicas(candidates)
        by_group = {(ranks[0], ranks[-1], len(ranks)): own for ranks, own in places.items()}
        return Replicas(by_group, must_agree)

    def begin_step(self) -> None:
        """Follow the coming step if it is a repeated one."""
        if self.is_under_way:
            self._trace = self._trace or StepTrace(self._peers.rank)
            self._trace.clear()
            log.rank().show_backward_passes(self._trace.follow)

    def announce(self, *, is_judging: bool) -> None:
        """Tell the worker after which step a fault would be repeated, so that no warning of it comes too early."""
        sound = self._verdicts.sound
        step = sound[0] if sound and is_judging and self.is_open else None
        if step != self._announced:
            self._announced = step
            log.rank().tell("Repeatable", step)

    def rule_out(self) -> None:
        """Go back for no fault from now on."""
        self._is_allowed = False
        self.announce(is_judging=False)

    def due_step(self) -> int:
        """Return the step after which the ranks are to go back if their weights are still spoiled."""
        damage = self._verdicts.damage
        assert damage is not None
        return damage.step + GRACE_STEPS * (not damage.is_finite)

    def begin(self, good_step: int, state: State) -> Repeat | None:
        """Announce that the ranks go back to the snapshot of ``good_step``, or return None if any of them would not."""
        damage = self._verdicts.damage
        assert damage is not None
        if not self._peers.agree(self.may_go_back, all):
            self.rule_out()
            return None
        loss_step = log.rank().first_bad_loss()
        sign = Sign.LOSS if loss_step and good_step < loss_step <= damage.step else None
        first = self._spoiling(damage, good_step, (loss_step or 0, sign), [], state)
        self._notes.repeat_count += 1
        self._notes.versions = soundness.differing(damage.reading) if first.sign is Sign.EITHER else {}  # fmt: skip
        return self._tell(Repeat(first=first, is_exact=has_exact_kernels()))

    def conclude(self, good_step: int, state: State, *, is_kept: bool) -> Repeat | None:
        """Announce the outcome of the repeat if the last verdict on the weights has decided it, and else return None."""
        repeat, damage, sound = self._notes.repeat, self._verdicts.damage, self._verdicts.sound
        assert repeat is not None
        if damage is not None:
            trace = self._trace or StepTrace(self._peers.rank)
            seen = damage.step, trace.sign()
            again = self._spoiling(damage, good_step, seen, trace.batches(), state)
            repeat = replace(repeat, again=again, is_kept=is_kept)
        elif sound is None or sound[0] < repeat.first.step:
            return None
        elif wrong := soundness.wrong_ranks(self._notes.versions, sound[1]):
            origins = tuple(origin for origin in repeat.first.origins if origin.rank in wrong)
            first = replace(
                repeat.first, sign=Sign.REPLICA, origins=origins, origin_count=len(wrong)
            )
            repeat = replace(repeat, first=first)
        self.end()
        self._verdicts.damage = None
        return self._tell(replace(repeat, is_over=True))

    def end(self) -> None:
        """Follow no more steps."""
        if self._trace is not None:
            self._trace.clear()
            self._trace = None
            log.rank().show_backward_passes(None)

    def _tell(self, repeat: Repeat) -> Repeat:
        self._notes.repeat = repeat
        log.rank().tell("Repeats", msgspec.to_builtins(repeat))
        return repeat

    def _spoiling(
        self,
        damage: Damage,
        good_step: int,
        seen: tuple[int, Sign | None],
        batches: list[StepBatch],
        state: State,
    ) -> Spoiling:
        """Find with all ranks where a fault began. ``seen`` is the step and the kind of this rank's own first sign."""
        rank, (step, sign), weights = self._peers.rank, seen, state.weights()
        if damage.sign is not None:
            step, sign = damage.step, damage.sign if rank in damage.ranks else None
        moment = (step, [*Sign].index(sign)) if sign else (log.LAST_STEP, 0)
        parameter = "" if damage.is_finite else _first_not_finite(weights)
        own = _Testimony(moment, sign, [Origin(rank, _gpu_of(weights))], 1, batches, parameter)
        found = self._peers.agree(own, _earliest)
        # What all ranks show at once tells nothing about any of them.
        is_telling = damage.sign or (found.sign and found.number < max(2, len(self._peers.ranks)))
        return Spoiling(
            is_finite=damage.is_finite,
            good_step=good_step,
            step=damage.step,
            sign=found.sign if is_telling else None,
            sign_step=found.moment[0] if found.sign else 0,
            origins=tuple(found.origins) if is_telling else (),
            origin_count=found.number if found.sign else 0,
            parameter=found.parameter,
            batches=tuple(found.batches),
        )


def _earliest(testimonies: list[_Testimony]) -> _Testimony:
    moment = min(testimony.moment for testimony in testimonies)
    first = [testimony for testimony in testimonies if testimony.moment == moment]
    return _Testimony(
        moment,
        first[0].sign,
        [origin for testimony in first for origin in testimony.origins][:MAX_ORIGINS],
        sum(testimony.number for testimony in first),
        [batch for testimony in first for batch in testimony.batches][:MAX_BATCHES],
        next(filter(None, (testimony.parameter for testimony in testimonies)), ""),
    )


def _first_not_finite(weights: dict[str, Tensor]) -> str:
    for name, weight in weights.items():
        with suppress(RuntimeError):  # not every dtype can be summed
            if weight.requires_grad and not weight.detach().sum(dtype=torch.float32).isfinite():
                return name[-MAX_NAME_CHARACTERS:]
    return ""


def _gpu_of(weights: dict[str, Tensor]) -> str:
    for weight in weights.values():
        if not weight.is_cpu:
            with suppress(AttributeError, RuntimeError):
                module = torch.get_device_module(weight.device)
                return str(module.get_device_properties(weight.device).uuid)
    return ""
