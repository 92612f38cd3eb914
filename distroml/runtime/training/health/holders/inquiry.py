"""What ranks do together once holders differ: collect evidence, hold it against a replay, or repair a copy."""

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
    Difference,
    Evidence,
    Moment,
    Onset,
    Sample,
    Side,
    outvoted,
    sound_side,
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
"""By piece and name."""
MAX_NAME_CHARACTERS = 80


class Jump(Struct, frozen=True, array_like=True):
    """Elements that a rank was about to replace in an alignment, and that differed by more than rounding."""

    name: str
    source: int
    target: int
    holders: int
    clue: Clue


class Inquiry:
    """All ranks make the same calls, and get the same results.

    Attributes:
        copied: see ``Handover``; until holders first agree.
    """

    def __init__(self, context: CheckContext) -> None:
        self._context, self._group = context, context.group
        self.copied = context.handover.copied

    # --- evidence ----------------------------------------------------------------------------------------------

    def evidence(
        self, compared: Compared, tensors: Tensors, moment: Moment, trace_every: int
    ) -> Evidence:
        step, onset = self._context.run.state.step, None
        if compared.trace:
            first = compared.trace[0]
            sides = tuple(self._side(first, value) for value in _largest(first))
            onset = Onset(
                first.piece, step_of(first.name), step_of(first.name) - trace_every, sides
            )
        # A difference begins in the optimizer's state if that has one, but fades there.
        state = sorted(compared.state, key=lambda one: one.name.startswith(OPTIMIZER_PREFIX))
        found = [self._clue(one, tensors.get((one.piece, one.name))) for one in state[:MAX_CLUES]]
        named = {f"{one.name}/{value}": 0 for one in state for value in one.sides}
        return Evidence(
            step=step,
            moment=moment,
            scope=Scope.STATE if state else Scope.TRACE,
            what=what_differs(compared),
            signature=summary(named) if state else 0,
            is_broad=any(is_broad for _, is_broad in found),
            clues=tuple(clue for clue, _ in found),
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
        """Also whether many elements differ."""
        one, other = _largest(difference)
        clue, is_broad = None, True
        source, target = difference.sides[one][0], difference.sides[other][0]
        theirs = None if None in (one, other) else sent_to(self._group, own, source, [target])
        if own is not None and theirs is not None:
            places = elements.differing(own, theirs)
            is_broad, places = not 0 < len(places) <= MAX_ELEMENTS, places[:MAX_ELEMENTS]
            indices = elements.with_controls(places, own) if places else ()
            sides = tuple(
                self._side(difference, value, elements.values_at(tensor, indices))
                for value, tensor in ((one, theirs), (other, own))
            )
            crc, epsilon = _crc(difference.name), elements.epsilon_of(own)
            clue = Clue(difference.piece, crc, indices, len(places), epsilon, sides)
        told = gather_values(self._group, (clue, is_broad), tuple[Clue | None, bool])
        clue, is_broad = told[target]
        lacking = tuple(self._side(difference, value) for value in (one, other))
        return clue or Clue(difference.piece, _crc(difference.name), (), 0, 0.0, lacking), is_broad

    # --- alignments --------------------------------------------------------------------------------------------

    def jump_in(self, shipment: Shipment, own: Held, theirs: Tensor) -> Jump | None:
        """Needs no other rank."""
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
        """An optimizer that is not torch's may step by a sign, which rounding can turn."""
        rates = (
            group.get(name)
            for one in optimizers_of(self._context.run.state).values()
            if not type(one).__module__.startswith("torch.")
            for group in one.param_groups
            for name in ("lr", "initial_lr")
        )
        return 4 * max(
            (float(one) for one in rates if isinstance(one, float | Tensor)), default=0.0
        )

    def evidence_of(self, own: Sequence[Jump]) -> Evidence | None:
        """Of the jumps that any rank has seen."""
        by_name: dict[str, list[Jump]] = defaultdict(list)
        for some in gather_values(self._group, list(own[:MAX_CLUES]), list[Jump]):
            for one in some:
                by_name[one.name].append(one)
        if not by_name:
            return None
        name, jumps = min(by_name.items())
        first, wrong = jumps[0], []
        if first.holders > 2 and not self.copied:
            is_source_alone = len(jumps) == first.holders - 1
            wrong = [first.source] if is_source_alone else [first.target] * (len(jumps) == 1)
        count = first.clue.differing
        roughly = {f"{one:.2g}": 0 for side in first.clue.sides for one in side.values[:count]}
        return Evidence(
            step=self._context.run.state.step,
            moment=Moment.IN_ALIGNMENT,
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
        """At the step of ``evidence``, the holders that this replay contradicts.

        Args:
            traced: this rank's entry of the trace at the onset.
        """
        tensors = {(one.piece, _crc(one.name)): one.tensor for one in held}
        mine = {
            at: Sample(
                fingerprints([tensor], self._group.wait_for)[0],
                elements.values_at(tensor, clue.indices),
            )
            for at, clue in enumerate(evidence.clues)
            if (tensor := tensors.get((clue.piece, clue.name_crc))) is not None
        }
        told = gather_values(self._group, (mine, traced), tuple[dict[int, Sample], int | None])
        samples = {
            at: [some[at] for some, _ in told if at in some] for at in range(len(evidence.clues))
        }
        return wrong_by_replay(evidence, samples, [one for _, one in told if one is not None])

    # --- repairs -----------------------------------------------------------------------------------------------

    def repair(
        self,
        differences: Sequence[Difference],
        tensors: Tensors,
        changed: Set[tuple[int, str]],
        faulty_nodes: Set[str],
    ) -> list[int] | None:
        """Replace corrupt copies by sound ones, and return their ranks; None, with nothing changed, if some are in doubt.

        Args:
            changed: this rank's tensors that are not as when all agreed, if no update was made since.
        """
        mine = [at for at, one in enumerate(differences) if (one.piece, one.name) in changed]
        told = gather_values(self._group, mine, set[int])
        nodes = self._context.strategy.rank_context.layout.nodes
        faulty = {rank for rank, node in enumerate(nodes) if node in faulty_nodes}
        sound = [
            sound_side(one, {rank for rank, some in enumerate(told) if at in some}, faulty)
            for at, one in enumerate(differences)
        ]
        if None in sound or any(None in one.sides for one in differences):
            return None
        culprits: set[int] = set()
        for one, right in zip(differences, sound, strict=True):
            assert right is not None
            wrong = sorted(
                rank for side in one.sides.values() for rank in side if side is not right
            )
            own = tensors.get((one.piece, one.name))
            came = sent_to(self._group, own, right[0], wrong)
            if own is not None and came is not None:
                own.data.copy_(came)  # unseen by the step, which would take it for an update
            culprits.update(wrong)
        return sorted(culprits)


def what_differs(compared: Compared) -> str:
    """For people."""
    if not compared.state:
        return f"the weights with which step {step_of(compared.trace[0].name)} was computed"
    more = len({one.name for one in compared.state}) - 1
    return _quoted(compared.state[0].name) + (f" and {more} more" if more else "")


def _largest(difference: Difference) -> list[int | None]:
    """The fingerprints of the sides with the most ranks."""
    return sorted(difference.sides, key=lambda one: -len(difference.sides[one]))[:MAX_SIDES]


def _crc(name: str) -> int:
    return zlib.crc32(name.encode())


def _quoted(name: str) -> str:
    is_long = len(name) > MAX_NAME_CHARACTERS
    return f"'...{name[-MAX_NAME_CHARACTERS:]}'" if is_long else f"'{name}'"
