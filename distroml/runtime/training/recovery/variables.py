"""Compares the user's variables across ranks, and backs up the small ones that differ.

Variables that are equal on all ranks are *agreed*. Small ones that differ are *mirrored*: every rank stores the values
of all others, so that they survive the loss of their rank. Mirrors are exchanged inside ``dist.backward``, so a rank
that completes a step has all values for that step.
"""

from __future__ import annotations

from typing import NamedTuple

from blake3 import blake3

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.training.recovery.transfer import gather_short
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.changes.observed import risks
from distroml.runtime.training.state.changes.observed.inventory import Address
from distroml.runtime.training.state.changes.observed.record import MAX_SAVED_BYTES, Variables
from distroml.runtime.training.state.changes.observed.roles import Role
from distroml.runtime.training.state.changes.observed.tracker import MAX_KEPT_BYTES
from distroml.runtime.training.state.changes.observed.unmerged import warn_if_unmerged
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import AttemptObserver
from distroml.spec.strategies import MESH_AXES

_FIRST_BIT, _CHECKSUM_BITS = 10, 16
_CHECKSUM_MASK = 2**_CHECKSUM_BITS - 1
VARIABLE_FLAGS = (2 ** (2 * _CHECKSUM_BITS) - 1) << _FIRST_BIT
"""The step flags that hold a checksum of the agreed variables, and its complement.

The ranks' flags are combined by OR. A bit that is set in both halves therefore shows that ranks differ, without an
extra exchange.
"""
MAX_SCAN_INTERVAL = 1024
"""The longest interval between scans, which follow steps 1, 2, 4 and so on of a generation."""
MAX_MIRRORED_BYTES, MAX_ALL_MIRRORED_BYTES = 2**20, 16 * 2**20
"""The size limits for mirrored variables, per rank and in total."""
SHORT_MESSAGE_BYTES = 1024


class _Finding(NamedTuple):
    """One rank's report on a variable, for comparison with the other ranks."""

    digest: bytes
    is_common: bool
    is_kept: bool
    risk: Obstacle | None


class _Verdicts(NamedTuple):
    agreed: list[Address]
    differing: list[Address]
    unmerged: list[str]


class VariableSync(AttemptObserver):
    """Keeps one rank's variables recoverable during one generation. All ranks call the same methods in the same order."""

    def __init__(self, variables: Variables, places: Places, context: StepContext) -> None:
        self._variables, self._tracker = variables, variables.tracker
        self._places, self._dist, self._group = places, context.dist, context.group
        self._rounds_alike = context.rounds_alike
        spec = places.adapter.spec
        kind = spec.distributed.kind
        # A parameter server may resume between two synchronization points, where no copies exist.
        variables.is_carried = arithmetic_flags.carries_variables() and kind != "parameter_server"
        variables.unmerged = places.differing
        self._has_rounds = kind in ("local_sgd", "diloco")
        self._is_mesh = kind in MESH_AXES
        self._may_shrink = spec.resources.fewest < spec.resources.workers
        self._can_mirror = kind == "data_parallel" and not spec.compression.has_error_feedback
        self._compared: set[Address] = set()
        self._checked: list[Address] = []
        """The agreed variables of which all ranks keep a copy."""
        self._late: set[Address] = set()
        self._staged: dict[Address, list[bytes]] | None = None
        """The mirrors of the step in progress."""
        self._risks: dict[object, Obstacle] = {}
        self._announced: set[Address] = set()
        self._steps = self._evaluations = 0
        self._may_differ = self._begins_run = False

    @property
    def flags(self) -> int:
        """The checksum flags that this rank adds to the next step."""
        tracked, checksum = self._tracker.tracked, 0
        if not (tracked and self._variables.is_carried):
            return 0
        if len(tracked) > len(self._compared):
            return VARIABLE_FLAGS
        for address in self._checked:
            if kept := tracked[address].kept:
                checksum = hash((checksum, kept.checksum))
        checksum &= _CHECKSUM_MASK
        return (checksum << _CHECKSUM_BITS | checksum ^ _CHECKSUM_MASK) << _FIRST_BIT

    def begin(self, state: TrainState) -> None:
        """Start tracking the user's variables, and restore the values that came with the recovered state."""
        shards = self._dist.shards
        self._tracker.begin(self._places, state)
        self._begins_run = state.step == 0
        if self._variables.is_carried:
            # If no rank had any, they can only have come from a checkpoint, which all ranks load.
            are_any = self._variables.peers_have_any or self._variables.arrived
            self._variables.load(shards.mine[0], shards.count)
            if are_any and not self._begins_run:
                self._compare()
        self._report()

    def before_shard(self, index: int) -> None:
        """Reset the variables that are equal on all ranks before each later shard, so that a counter still counts
        steps.
        """
        # A mesh has run all of its passes before it goes through the shards.
        if index > 0 and not self._is_mesh:
            self._tracker.restore(self._variables.agreed)

    def before_update(self, totals: StepTotals) -> None:
        """Back up the rank-specific variables on all ranks, while the step can still be rolled back."""
        self._tracker.note_early_changes()
        if self._variables.mirrors:
            self._staged = self._exchanged(self._variables.mirrors)

    def end_step(self, flags: int) -> None:
        """Commit the variables after a completed step or round of local steps, without any collective."""
        self._steps += 1
        halves = flags >> _FIRST_BIT
        self._may_differ = bool(halves & halves >> _CHECKSUM_BITS)
        if self._staged is not None:
            self._variables.mirrors, self._staged = self._staged, None
        self._tracker.commit_step(scans=_is_due(self._steps))

    def after_step(self) -> None:
        """Back up rank-specific variables again after ``dist.backward``, and compare all variables if that is due."""
        variables, is_scanned = self._variables, _is_due(self._steps)
        if before := variables.mirrors:
            variables.mirrors = self._exchanged(before)
            self._late |= {
                at for at, by_shard in variables.mirrors.items() if by_shard != before[at]
            }
        is_first = self._begins_run and self._steps == 1
        may_have_any = is_first or self._has_rounds or bool(self._compared)
        if variables.is_carried and (self._may_differ or (is_scanned and may_have_any)):
            self._compare()
        self._report()

    def after_evaluation(self) -> None:
        """Record and mirror the variables that an evaluation has changed."""
        self._evaluations += 1
        self._tracker.commit_step(scans=_is_due(self._evaluations))
        if self._variables.mirrors:
            self._variables.mirrors = self._exchanged(self._variables.mirrors)

    def before_saving(self) -> None:
        """Make sure that a checkpoint has all variables, and that the ranks agree on its contents."""
        if self._steps:
            self._tracker.commit_step(scans=True)
        if self._variables.is_carried:
            self._compare()
        self._report()

    def undo(self) -> None:
        """Roll the variables back to the last step boundary, after a rank was lost."""
        if self._variables.is_carried:
            self._tracker.undo()

    def _compare(self) -> None:
        """Compare the variables across ranks, and classify each as agreed, differing or impossible to copy."""
        variables, tracker, dist = self._variables, self._tracker, self._dist
        lists = gather_short(self._group, [*tracker.tracked], list[Address], SHORT_MESSAGE_BYTES)
        addresses = sorted({address for of_rank in lists for address in of_rank})
        if not addresses:
            return
        tracker.track(addresses)
        own = self._findings(addresses)
        of_ranks = gather_short(self._group, own, list[_Finding], SHORT_MESSAGE_BYTES)
        self._compared, self._checked, variables.uncopied = set(addresses), [], {}
        for address, *findings in zip(addresses, *of_ranks, strict=True):
            is_common = all(finding.is_common for finding in findings)
            # Where ranks round differently, the common state is aligned instead.
            differs = len({finding.digest for finding in findings}) > 1 and (
                self._rounds_alike or not is_common
            )
            if risk := next((finding.risk for finding in findings if finding.risk), None):
                variables.uncopied[address] = risk
            elif differs or address in variables.differing:
                variables.differing.add(address)
            elif dist.shards.most == 1 < dist.shards.count and not is_common:
                variables.agreed.add(address)
                self._checked += [address] * all(finding.is_kept for finding in findings)
            tracker.tracked[address].is_common = is_common and address not in variables.differing
        self._share_verdicts()
        self._checked = [address for address in self._checked if address in variables.agreed]
        self._choose_mirrors()

    def _choose_mirrors(self) -> None:
        variables, dist = self._variables, self._dist
        wanted = sorted(variables.differing - variables.uncopied.keys())
        can_mirror = wanted and self._can_mirror and dist.shards.most == 1
        empty = {address: [b""] * dist.shards.count for address in wanted}
        variables.mirrors = self._exchanged(empty) if can_mirror else {}
        for address in wanted:
            variable = self._tracker.tracked[address]
            # Undoing a step on the survivors would not make up for the value of the lost rank.
            variable.kept, variable.is_too_large = None, address not in variables.mirrors
        self._tracker.renew_copies()

    def _share_verdicts(self) -> None:
        """Merge the ranks' classifications, because a failure may have interrupted an earlier comparison on some."""
        variables = self._variables
        own = _Verdicts([*variables.agreed], [*variables.differing], [*variables.unmerged])
        for agreed, differing, unmerged in gather_short(
            self._group, own, _Verdicts, SHORT_MESSAGE_BYTES
        ):
            variables.agreed.update(agreed)
            variables.differing.update(differing)
            variables.unmerged.update(unmerged)
        variables.agreed -= variables.differing
        for address in variables.differing:
            self._tracker.tracked[address].is_common = False

    def _findings(self, addresses: list[Address]) -> list[_Finding]:
        tracker, findings, room_bytes = self._tracker, [], MAX_SAVED_BYTES
        roles = tracker.inventory.roles()
        for address in addresses:
            variable, copy, risk = tracker.tracked[address], None, None
            variable.is_common &= tracker.inventory.role_of(address, roles) is not Role.UNSAVED
            if variable.is_common:
                copy = tracker.copy_of(address, MAX_KEPT_BYTES)
            elif address not in self._variables.differing:
                copy = variable.kept or tracker.copy_of(address, room_bytes)
                room_bytes -= copy.cost_bytes if copy else 0
                risk = None if copy else risks.TOO_LARGE
            if variable.obstacle:
                risk = risks.of_obstacle(variable.obstacle)
            findings.append(
                _Finding(
                    blake3(copy.data).digest(16) if copy else b"",
                    variable.is_common,
                    bool(variable.kept),
                    risk,
                )
            )
        return findings

    def _exchanged(self, mirrors: dict[Address, list[bytes]]) -> dict[Address, list[bytes]]:
        """Exchange the mirrored variables and return each one's values by shard, omitting those that a rank cannot
        send.
        """
        shards = self._dist.shards
        room_bytes = min(MAX_MIRRORED_BYTES, MAX_ALL_MIRRORED_BYTES // shards.count)
        own: list[bytes | None] = []
        for address, by_shard in mirrors.items():
            if copy := self._tracker.copy_of(address, room_bytes):
                room_bytes -= copy.cost_bytes
                own.append(b"" if copy.data == by_shard[shards.mine[0]] else copy.data)
            else:
                own.append(None)
        of_ranks = gather_short(self._group, own, list[bytes | None], SHORT_MESSAGE_BYTES)
        of_shards = [of_ranks[shards.owner_of(shard)] for shard in range(shards.count)]
        complete = {
            address: [new or old for new, old in zip(sent, mirrors[address], strict=True)]
            for address, *sent in zip(mirrors, *of_shards, strict=True)
            if None not in sent
        }
        # A layer must not get back the length of a cache without its table.
        inventory = self._tracker.inventory
        partial = {at.owner for at in mirrors.keys() - complete.keys() if inventory.is_in_layer(at)}
        return {at: by_shard for at, by_shard in complete.items() if at.owner not in partial}

    def _report(self) -> None:
        tracker = self._tracker
        buffers = self._places.late_buffers if self._dist.shards.count > 1 else {}
        if not (tracker.tracked or tracker.failure or buffers):
            return
        variable_risks = {at: risk for at in tracker.tracked if (risk := self._risk_of(at))}
        # A variable that is at risk gets the warning below instead.
        for address in sorted(tracker.tracked.keys() - self._announced - variable_risks.keys()):
            self._announced.add(address)
            warn_if_unmerged(address, tracker.inventory, self._places)
        at_risk: dict[object, Obstacle] = dict.fromkeys(buffers, risks.LATE_BUFFER)
        at_risk.update(variable_risks.items())
        if at_risk == self._risks and not tracker.failure:
            return
        self._risks, self._variables.risk = at_risk, risks.summary(at_risk, tracker.failure)
        for address, risk in variable_risks.items():
            place = self._places.get(tracker.inventory.owner_of(address), address.name)
            if place is None or not place.is_declared:
                guesses.unsure(
                    place.path if place else str(address),
                    f"'{address}' {risk.reason}.",
                    "A failure may lose its value.",
                    f"{risk.advice[0].upper()}{risk.advice[1:]}.",
                )

    def _risk_of(self, address: Address) -> Obstacle | None:
        variables, variable = self._variables, self._tracker.tracked[address]
        if variable.is_common:
            return None
        if not variables.is_carried:
            return risks.NOT_CARRIED
        if variable.obstacle or address in variables.uncopied:
            return variables.uncopied.get(address) or risks.of_obstacle(variable.obstacle)
        if address not in variables.differing:
            if (self._has_rounds or self._is_mesh) and self._may_shrink:
                return risks.MAY_SHRINK
            is_exposed = variable.changes_early or (variable.is_too_large and self._has_rounds)
            return risks.NOT_UNDONE if is_exposed and self._dist.shards.count > 1 else None
        if not self._can_mirror:
            return risks.NOT_MIRRORED
        if self._may_shrink:
            return risks.MAY_SHRINK
        if address not in variables.mirrors:
            return risks.TOO_LARGE_TO_MIRROR
        return risks.CHANGES_LATE if address in self._late else None


def _is_due(count: int) -> bool:
    return count.bit_count() == 1 or count % MAX_SCAN_INTERVAL == 0
