"""Investigates a difference between holders: collects evidence, checks it against a replay, and repairs copies."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set

from msgspec import Struct
from torch import Tensor

from distroml.model.jobs.health import Suspect
from distroml.runtime.checkpoint.format.manifest import OPTIMIZER_PREFIX
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.fingerprint import fingerprints, summary
from distroml.runtime.training.health.holders import elements
from distroml.runtime.training.health.holders.evidence import (
    MAX_CLUES,
    MAX_ELEMENTS,
    MAX_NAMED,
    MAX_SIDES,
    Clue,
    ComparisonPoint,
    Difference,
    Evidence,
    Onset,
    Sample,
    Side,
    correct_side,
    outvoted,
    witnesses,
    wrong_by_replay,
)
from distroml.runtime.training.health.holders.exchange import Compared, sent_to
from distroml.runtime.training.health.holders.record import Scope
from distroml.runtime.training.health.holders.trace import step_of
from distroml.runtime.training.recovery.drift.alignment import Shipment
from distroml.runtime.training.recovery.holdings import Held
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.state.train_state import optimizers_of

Tensors = Mapping[tuple[int, str], Tensor]
"""Tensors by piece and name."""
MAX_NAME_CHARACTERS = 80


class Jump(Struct, frozen=True, array_like=True):
    """Elements that differed by more than rounding when a rank's tensor was replaced by another rank's copy."""

    name: str
    source: int
    target: int
    holders: int
    clue: Clue


class Inquiry:
    """The collective operations that investigate and repair a difference between holders.

    All ranks make the same calls, and get the same results.

    Attributes:
        copied: the value of ``Handover.copied``, until the holders first agree.
    """

    def __init__(self, context: CheckContext) -> None:
        self._context, self._group = context, context.group
        self.copied = context.handover.copied

    # --- evidence ----------------------------------------------------------------------------------------------

    def evidence(
        self, compared: Compared, tensors: Tensors, moment: ComparisonPoint, trace_every: int
    ) -> Evidence:
        step, onset = self._context.run.state.step, None
        if compared.trace:
            first = compared.trace[0]
            sides = tuple(self._side(first, value) for value in _largest(first))
            onset = Onset(
                first.piece, step_of(first.name), step_of(first.name) - trace_every, sides
            )
        # List optimizer state last. A difference may start there, but it also decays there.
        state = sorted(
            compared.state, key=lambda difference: difference.name.startswith(OPTIMIZER_PREFIX)
        )
        clues = [
            self._clue(difference, tensors.get((difference.piece, difference.name)))
            for difference in state[:MAX_CLUES]
        ]
        named = {
            f"{difference.name}/{value}": 0 for difference in state for value in difference.sides
        }
        return Evidence(
            step=step,
            moment=moment,
            scope=Scope.STATE if state else Scope.TRACE,
            what=what_differs(compared),
            signature=summary(named) if state else 0,
            is_broad=any(is_broad for _, is_broad in clues),
            clues=tuple(clue for clue, _ in clues),
            onset=onset,
            outvoted=self.suspects(outvoted(state or compared.trace[:1], self.copied)),
        )

    def suspects(self, ranks: Iterable[int]) -> tuple[Suspect, ...]:
        return tuple(map(self._context.suspect, list(ranks)[:MAX_NAMED]))

    def _side(
        self, difference: Difference, value: int | None, values: tuple[float, ...] = ()
    ) -> Side:
        ranks = witnesses(difference.sides[value], difference.piece, self.copied)
        return Side(self.suspects(ranks), value, values)

    def _clue(self, difference: Difference, own: Tensor | None) -> tuple[Clue, bool]:
        """Sample the differing tensor on the two largest groups of agreeing ranks. All ranks call this.

        The second result is False if the difference was narrowed down to a few elements.
        """
        largest, other = _largest(difference)
        clue, is_broad = None, True
        source, target = difference.sides[largest][0], difference.sides[other][0]
        theirs = None if None in (largest, other) else sent_to(self._group, own, source, [target])
        if own is not None and theirs is not None:
            places = elements.differing(own, theirs)
            is_broad, places = not 0 < len(places) <= MAX_ELEMENTS, places[:MAX_ELEMENTS]
            indices = elements.with_controls(places, own) if places else ()
            sides = tuple(
                self._side(difference, value, elements.values_at(tensor, indices))
                for value, tensor in ((largest, theirs), (other, own))
            )
            crc, epsilon = _crc(difference.name), elements.epsilon_of(own)
            clue = Clue(difference.piece, crc, indices, len(places), epsilon, sides)
        gathered = gather_values(self._group, (clue, is_broad), tuple[Clue | None, bool])
        clue, is_broad = gathered[target]
        lacking = tuple(self._side(difference, value) for value in (largest, other))
        return clue or Clue(difference.piece, _crc(difference.name), (), 0, 0.0, lacking), is_broad

    # --- alignments --------------------------------------------------------------------------------------------

    def jump_in(self, shipment: Shipment, own: Held, theirs: Tensor) -> Jump | None:
        """Return the elements of ``own`` that differ from ``theirs`` beyond rounding, or None. Uses no collective."""
        places = elements.jumped(own.tensor, theirs, self._allowance())
        if not places:
            return None
        indices, rank = elements.with_controls(places, theirs), self._group.rank
        sides = tuple(
            Side(self.suspects([holder]), None, elements.values_at(tensor, indices))
            for holder, tensor in ((shipment.source, theirs), (rank, own.tensor))
        )
        epsilon = elements.epsilon_of(theirs)
        clue = Clue(own.piece, _crc(own.name), indices, len(places), epsilon, sides)
        return Jump(own.name, shipment.source, rank, shipment.holders, clue)

    def _allowance(self) -> float:
        """Return the extra difference to tolerate for third-party optimizers.

        They may step by the sign of a value, which rounding can flip.
        """
        rates = (
            group.get(name)
            for optimizer in optimizers_of(self._context.run.state).values()
            if not type(optimizer).__module__.startswith("torch.")
            for group in optimizer.param_groups
            for name in ("lr", "initial_lr")
        )
        return 4 * max(
            (float(rate) for rate in rates if isinstance(rate, float | Tensor)), default=0.0
        )

    def evidence_of(self, own: Sequence[Jump]) -> Evidence | None:
        """Gather each rank's ``jump_in`` results and return them as evidence, or None if there are none."""
        by_name: dict[str, list[Jump]] = defaultdict(list)
        for some in gather_values(self._group, list(own[:MAX_CLUES]), list[Jump]):
            for jump in some:
                by_name[jump.name].append(jump)
        if not by_name:
            return None
        name, jumps = min(by_name.items())
        first, wrong = jumps[0], []
        if first.holders > 2 and not self.copied:
            is_source_alone = len(jumps) == first.holders - 1
            wrong = [first.source] if is_source_alone else [first.target] * (len(jumps) == 1)
        count = first.clue.differing
        roughly = {f"{value:.2g}": 0 for side in first.clue.sides for value in side.values[:count]}
        return Evidence(
            step=self._context.run.state.step,
            moment=ComparisonPoint.IN_ALIGNMENT,
            scope=Scope.ALIGNMENT,
            what=f"{_quoted(name)}, by more than rounding explains",
            signature=summary({name: first.clue.indices[0], **roughly}),
            clues=tuple(some[0].clue for _, some in sorted(by_name.items())[:MAX_CLUES]),
            outvoted=self.suspects(wrong),
        )

    # --- replays -----------------------------------------------------------------------------------------------

    def wrong_in(
        self, evidence: Evidence, held: Iterable[Held], traced: int | None
    ) -> tuple[Suspect, ...]:
        """Return the ranks whose earlier copies this replay contradicts. Call this at the step of ``evidence``.

        Args:
            held: this rank's state tensors.
            traced: this rank's weight fingerprint at the first step that had differed.
        """
        tensors = {(entry.piece, _crc(entry.name)): entry.tensor for entry in held}
        own_samples = {
            at: Sample(
                fingerprints([tensor], self._group.wait_for)[0],
                elements.values_at(tensor, clue.indices),
            )
            for at, clue in enumerate(evidence.clues)
            if (tensor := tensors.get((clue.piece, clue.name_crc))) is not None
        }
        gathered = gather_values(
            self._group, (own_samples, traced), tuple[dict[int, Sample], int | None]
        )
        samples = {
            at: [some[at] for some, _ in gathered if at in some]
            for at in range(len(evidence.clues))
        }
        return wrong_by_replay(
            evidence, samples, [value for _, value in gathered if value is not None]
        )

    # --- repairs -----------------------------------------------------------------------------------------------

    def repair(
        self,
        differences: Sequence[Difference],
        tensors: Tensors,
        changed: Set[tuple[int, str]],
        faulty_nodes: Set[str],
    ) -> list[int] | None:
        """Replace corrupt copies with valid ones, and return the ranks that were repaired.

        If the valid copy of any tensor is unknown, change nothing and return None.

        Args:
            changed: this rank's tensors that have changed since the last agreement without an update.
        """
        changed_indices = [
            at
            for at, difference in enumerate(differences)
            if (difference.piece, difference.name) in changed
        ]
        gathered = gather_values(self._group, changed_indices, set[int])
        nodes = self._context.strategy.rank_context.layout.nodes
        faulty = {rank for rank, node in enumerate(nodes) if node in faulty_nodes}
        sound = [
            correct_side(
                difference, {rank for rank, some in enumerate(gathered) if at in some}, faulty
            )
            for at, difference in enumerate(differences)
        ]
        if None in sound or any(None in difference.sides for difference in differences):
            return None
        culprits: set[int] = set()
        for difference, right in zip(differences, sound, strict=True):
            assert right is not None
            wrong = sorted(
                rank for side in difference.sides.values() for rank in side if side is not right
            )
            own = tensors.get((difference.piece, difference.name))
            received = sent_to(self._group, own, right[0], wrong)
            if own is not None and received is not None:
                own.data.copy_(received)  # through .data, or the step would take it for an update
            culprits.update(wrong)
        return sorted(culprits)


def what_differs(compared: Compared) -> str:
    """Return a human-readable description of what differs."""
    if not compared.state:
        return f"the weights with which step {step_of(compared.trace[0].name)} was computed"
    more = len({difference.name for difference in compared.state}) - 1
    return _quoted(compared.state[0].name) + (f" and {more} more" if more else "")


def _largest(difference: Difference) -> list[int | None]:
    """Return the ``MAX_SIDES`` most common fingerprints among the ranks, in that order. None stands for a missing
    entry.
    """
    return sorted(difference.sides, key=lambda value: -len(difference.sides[value]))[:MAX_SIDES]


def _crc(name: str) -> int:
    return zlib.crc32(name.encode())


def _quoted(name: str) -> str:
    is_long = len(name) > MAX_NAME_CHARACTERS
    return f"'...{name[-MAX_NAME_CHARACTERS:]}'" if is_long else f"'{name}'"
