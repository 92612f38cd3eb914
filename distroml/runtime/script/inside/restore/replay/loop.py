"""Step boundaries of a script: taking memory snapshots, and verifying a replacement process's replay."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import torch
from torch.nn.parallel import DistributedDataParallel

from distroml.common.host.memory import own_memory
from distroml.model.layout.obstacles import GivenUp, NoReplay, Obstacle
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.replay.collectives.headers import Comparison, compared
from distroml.runtime.script.inside.restore.replay.collectives.journal import OPENING, Entry
from distroml.runtime.script.inside.restore.replay.collectives.operation import Operation
from distroml.runtime.script.inside.restore.replay.member import Member
from distroml.runtime.script.inside.restore.replay.recording import Recorder
from distroml.runtime.script.inside.restore.replay.recovery.custody import Input, decode_notes
from distroml.runtime.script.inside.restore.replay.recovery.holdings import Holdings
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import (
    Note,
    Snapshots,
    why_lost,
)
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.digests import checksum_of
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.variables.changes import Changes
from distroml.runtime.training import torch_compat

THOROUGH_EVERY = 100
"""The number of snapshots between full comparisons of the weights. In between, ranks compare a sample."""
THOROUGH_AFTER_MEETING = 4
"""The number of fully compared snapshots at the start of a generation, including replayed ones."""
FROZEN_CHECKS = 2
"""The number of snapshots after a recovery that also compare frozen parameters and large variables.

One is not enough, because a survivor may already have passed the first.
"""
KEPT_EXCHANGES = 4
"""The number of gradient exchanges in two steps that the journal holds on top of ``MAX_KEPT_BYTES``."""


class ResumePoint(NamedTuple):
    """The step boundary at which a replacement process must resume."""

    step: int
    position: Any


class Loop:
    """The step tracker of one process, which takes memory snapshots and checks that the ranks agree.

    It lives as long as ``member``.

    Args:
        wrappers: returns the process's DDP objects.
    """

    def __init__(
        self, member: Member, wrappers: Callable[[], list[DistributedDataParallel]]
    ) -> None:
        self.member, self._wrappers = member, wrappers
        self.boundary = OPENING
        self.step = 0
        self.is_joining = member.is_behind
        """Whether this process replaces a lost rank and has not yet reached its resume point."""
        self.is_steered = self.sends_first_weights = False
        self.obstacle: Obstacle | None = None
        """Why recovery in place was disabled, if it was."""
        self.on_fall_back: Callable[[Obstacle], None] = lambda obstacle: None
        """A callback that gets the obstacle, in any thread."""
        self.recorder = Recorder()
        self._snapshots: Snapshots | None = None
        self._late: list[str] = []
        """The changes of variables that were detected late, until a ``Note`` reports them."""
        self._notes: list[Note] = []
        self.has_ended = False
        """Whether the script has finished its training."""
        self._has_said_why_copied = False
        self._changed_here: set[str] | None = set() if member.is_behind else None
        """The variables changed by a replacement process, tracked until all ranks have compared large ones."""
        self._ended_with: int | None = None
        """The checksum of the weights at the end of training."""
        self._generation = self._thorough_until = self._frozen_checks = 0
        self._thread = threading.current_thread()

    @property
    def resume_point(self) -> ResumePoint | None:
        if not self.is_joining:
            return None
        with self.member.steady() as holdings:
            step, position = holdings.resume_point
        return ResumePoint(step, pickling.loads(position))

    @property
    def is_replaying(self) -> bool:
        """Whether this process is replaying a step that the lost rank had completed."""
        with self.member.steady() as holdings:
            return self.is_joining or any(
                boundary > self.boundary for _, boundary in holdings.journal.sections
            )

    def fall_back(self, obstacle: Obstacle) -> None:
        """Disable recovery in place, so that a failure restarts the script.

        A newcomer that has not caught up restarts all ranks instead.
        """
        if self.member.is_behind:
            self.member.restart(obstacle)
        if not self.obstacle:
            snapshots, self._snapshots = self._snapshots, None
            self.obstacle, self._notes = obstacle, []
            log.fall_back(obstacle)
            self.recorder.withdraw(obstacle, self.member.holdings.journal)
            self.on_fall_back(obstacle)
            log.rank().count_steps(None)
            self.member.leave()
            if snapshots is not None:
                snapshots.trained.close()

    def pass_boundary(self, step: int, state: Inventory, position: Any) -> None:
        """Take a memory snapshot at a step boundary; a replacement process first restores the lost rank's state.

        No collective may be in progress.
        """
        if self._snapshots is not None and (state is not self._snapshots.state or self.has_ended):
            self.fall_back(NoReplay.SECOND_TRAINING())
        if self.obstacle:
            return
        log.rank().keep_saves()
        is_first = self._snapshots is None
        try:
            snapshots = self._snapshots = self._snapshots or Snapshots(
                state, self._wrappers, self.member.group.world_size, self.member
            )
            if self.is_joining:
                self._restore(snapshots, ResumePoint(step, position))
            else:
                self.boundary += 1
            self._take(snapshots, step, position, is_first=is_first)
        except Exception as error:  # the script's objects may raise anything
            self.fall_back(NoReplay.STATE_NOT_SENT(step=step, error=str(error)))
            return
        self.step = step
        self.member.stepped(step)
        if self.boundary == self.member.last_recovery[1] != OPENING:
            log.rank().compare_again()
        self._say_why_copied(snapshots)
        if is_first:
            log.rank().caught_up()
            self._say_limits(snapshots)
            if snapshots.size_bytes >= own_memory.WORTH_RELEASING_BYTES:
                own_memory.trim_heap()  # return the memory that model-loading threads freed; steps never reuse it

    def allow_reading(self) -> None:
        """Let DistroML itself read the optimizer's state, just before ``pass_boundary``. The step may have had no update."""
        if self._snapshots is not None:
            self._snapshots.trained.allow_reading()

    def note_changes(self, changes: Changes) -> None:
        """Take note of what a scan of the script's variables has found, since the next scan will not find it again."""
        self._late += changes.late
        if self._changed_here is not None:
            self._changed_here.update(changes.found)

    def end(self) -> None:
        """Mark the end of training, and schedule a comparison of all weights across ranks."""
        if self._snapshots is not None and not self.has_ended:
            self.has_ended = True
            with suppress(RuntimeError):  # without memory for a copy, the snapshot stays live
                self._snapshots.trained.end_training()
            self._ended_with = self.checksum()
            with suppress(Exception):  # the script may have taken its model apart
                note = self._snapshots.last_note()
                note.late = self._scan(self._snapshots, is_thorough=True)
                self._notes.append(note)

    def exit(self) -> None:
        """Schedule a final comparison of the weights if they changed after training, for example by averaging."""
        self.end()
        if self._snapshots is not None:
            checksum = self.checksum()
            self._notes.append(Note(None, 0, None if checksum == self._ended_with else checksum))

    def note_weights(self) -> None:
        """Schedule a comparison of the trained weights and optimizer state with the next collective."""
        if self._snapshots is None or self.has_ended:
            return
        note = Note(None, 0, None)
        with suppress(Exception):  # the script's objects may raise anything
            note.checksum = checksum_of(_trained(self._snapshots.state))
        note.frozen = self.checksum() if self.member.has_recovered else None
        self._notes.append(note)

    def checksum(self) -> int | None:
        """Return a checksum of all weights, or None if they are unavailable."""
        with suppress(Exception):  # the script may have taken its model apart
            if self._snapshots is not None:
                return checksum_of(_parameters(self._snapshots.state))
        return None

    def take_notes(self) -> tuple[bytes, Comparison | None]:
        """Remove the pending per-rank state and checksums (``Note``), for the default group's next collective.

        Return them serialized for this rank's holders, and what all ranks must learn from them.
        """
        notes, self._notes = self._notes, []
        return (msgspec.msgpack.encode(notes), _comparison_of(notes)) if notes else (b"", None)

    def made_group(self) -> None:
        """Handle the creation of a process group, which disables recovery in place during training."""
        if self.boundary != OPENING and not self.has_ended:
            self.fall_back(NoReplay.LATE_GROUP())

    def check_thread(self) -> None:
        """Disable recovery in place if the calling thread is neither the training thread nor autograd's."""
        # On a GPU, backward has its own thread.
        in_backward = torch_compat.current_backward_id() != -1
        if (
            self.boundary != OPENING
            and threading.current_thread() is not self._thread
            and not in_backward
        ):
            self.fall_back(NoReplay.SEVERAL_THREADS())

    def check_repeated(
        self, operation: Operation, signature: str, lost: Input | None, rank: int
    ) -> None:
        """Restart all ranks if a replayed collective differs from the journaled one, or from the lost rank's input.

        ``rank`` is the rank within the collective's group.
        """
        if lost is None:
            self.member.restart(GivenUp.INPUT_LOST(rank=self.member.group.rank, step=self.step))
        if difference := _difference(operation, signature, lost, rank):
            self.member.restart(
                GivenUp.REPLAY_DIFFERS(
                    step=self.step, rank=self.member.group.rank, difference=difference
                )
            )

    def check(self, entry: Entry) -> None:
        """Compare the ranks' checksums that came with a completed collective, and trim the journal.

        It must run before the script gets the collective's result.
        """
        if (comparison := entry.comparison) is not None and not self.obstacle:
            self._compare(comparison)
            if self._snapshots is not None:
                self._replicate(self._snapshots, comparison)
                self._check_late_changes(comparison.late)
                if comparison.why_copied:
                    self._snapshots.trained.conclude(comparison.why_copied)
        if entry.has_gradients:
            self._drop_last_step()
        if excess := self.member.holdings.journal.excess:
            self._overflow(excess)

    def _say_limits(self, snapshots: Snapshots) -> None:
        is_first = self.member.group.rank == 0 and not self.member.has_recovered
        if is_first and snapshots.is_on_device and not torch.are_deterministic_algorithms_enabled():
            say(
                "distroml: without torch.use_deterministic_algorithms(True), recovery in place does not compare a new "
                "process's gradients with the lost one's"
            )

    def _say_why_copied(self, snapshots: Snapshots) -> None:
        if (reason := snapshots.trained.why_copied) and not self._has_said_why_copied:
            self._has_said_why_copied = True
            if self.member.group.rank == 0:
                say(
                    "distroml: for recovery in place, each step copies all weights and the optimizer's state to host memory, "
                    f"which takes time: {reason}"
                )

    def _drop_last_step(self) -> None:
        """Drop the previous step's memory snapshot and journal entries, once the current step can verify a replay."""
        with self.member.steady() as holdings:
            if self.boundary - 1 in holdings.snapshots and holdings.is_noted(self.boundary):
                self._drop_before(holdings, self.boundary, reuses=True)

    def _drop_before(self, holdings: Holdings, boundary: int, *, reuses: bool = False) -> None:
        holdings.drop_before(boundary, reuses=reuses)
        if self._snapshots is not None:
            self._snapshots.trained.drop_before(boundary)

    def _compare(self, comparison: Comparison) -> None:
        if not comparison.are_together:
            self.fall_back(NoReplay.STEPS_APART())
        elif not comparison.are_equal:
            obstacle = NoReplay.RANKS_DIFFER(step=self.step)
            if self.member.has_recovered:
                self.member.restart(obstacle)
            if not self.has_ended:  # after training, one rank may do to its model what it likes
                self.fall_back(obstacle)

    def _replicate(self, snapshots: Snapshots, comparison: Comparison) -> None:
        custody, boundary = self.member.holdings.custody, comparison.boundaries[0]
        if boundary is not None and (own := custody.logs_of(self.member.group.rank, boundary)):
            replicas = snapshots.replicas
            lost = replicas.receive(own, comparison.logs)
            log.at_risk("replicas", why_lost(lost, replicas) if lost else None)

    def _check_late_changes(self, late: set[str]) -> None:
        """Restart all ranks if this replacement process may have missed a change to a large variable.

        That is the case if another rank reports such a change as detected late, and this process has not made it.
        """
        if self._changed_here is not None and (missed := late - self._changed_here):
            self.member.restart(GivenUp.LATE_CHANGE(variable=min(missed)))

    def _scan(self, snapshots: Snapshots, *, is_thorough: bool) -> list[str]:
        self.note_changes(snapshots.scan(is_thorough=is_thorough))
        if not is_thorough:
            self._changed_here = None
        late, self._late = self._late, []
        return late

    def _report_last_step(self, holdings: Holdings) -> None:
        """Report whether a replacement process could verifiably replay the previous step."""
        if self.boundary - 1 not in holdings.snapshots:
            return
        is_idle = holdings.journal.has_seen_gradients and holdings.journal.last_trained is None
        log.at_risk("collectives", NoReplay.NO_GRADIENTS() if is_idle else None)

    def _overflow(self, excess: str) -> None:
        """Shrink the journal, which is over the limit that ``excess`` describes, by dropping steps.

        Before the first step nothing can be dropped, so recovery in place is disabled instead.
        """
        if self.boundary == OPENING:
            self.fall_back(NoReplay.LARGE_SETUP(excess=excess))
            return
        with self.member.steady() as holdings:
            self._drop_before(holdings, self.boundary)
            if holdings.journal.excess is None:  # the step before has made room
                return
            self._drop_before(holdings, self.boundary + 1)
            holdings.lack = GivenUp.JOURNAL_DROPPED(excess=excess)
        log.at_risk("collectives", NoReplay.LARGE_STEP(excess=excess))

    def _restore(self, snapshots: Snapshots, reached: ResumePoint) -> None:
        member = self.member
        member.receive_state(snapshots)
        if reached != (expected := self.resume_point):
            member.restart(GivenUp.OTHER_STEP(reached=reached, expected=expected))
        with member.steady() as holdings:
            snapshot, note = (
                holdings.snapshots[holdings.boundary],
                holdings.custody.note_of(member.group.rank, holdings.boundary),
            )
            tensors = holdings.tensors(snapshot.boundary)
        if note is None:
            member.restart(GivenUp.STATE_LOST(rank=member.group.rank))
        assert tensors is not None
        snapshots.restore(snapshot, tensors, note)
        self.boundary, self.is_joining = snapshot.boundary, False
        say(
            f"distroml: rank {member.group.rank} recovers in place, and repeats what the lost one did after step {reached.step}"
        )
        member.restored(reached.step)

    def _take(self, snapshots: Snapshots, step: int, position: Any, *, is_first: bool) -> None:
        member, number = self.member, self.boundary - 1
        self._notes, self._thread = [], threading.current_thread()
        with member.steady() as holdings:
            snapshots.trained.end_step()
            holdings.boundary = self.boundary
            self._drop_before(holdings, self.boundary - 1, reuses=True)
            if self._generation != member.group.generation:
                self._generation = member.group.generation
                self._thorough_until = number + THOROUGH_AFTER_MEETING
                self._frozen_checks = FROZEN_CHECKS * member.has_recovered
            thorough = number < self._thorough_until or number % THOROUGH_EVERY == 0
            late = self._scan(snapshots, is_thorough=self._frozen_checks > 0)
            snapshot, note = snapshots.take(self.boundary, step, position, thorough=thorough)
            note.late, note.why_copied = late, snapshots.trained.why_copied or ""
            self._report_last_step(holdings)
            holdings.snapshots[self.boundary], holdings.tensors = snapshot, snapshots.tensors
            if is_first or thorough:
                holdings.journal.gradient_room_bytes = KEPT_EXCHANGES * snapshots.size_bytes
            self.recorder.pass_boundary(self.boundary, holdings.journal, snapshots, position)
        if self._frozen_checks and not member.is_behind:
            self._frozen_checks, note.frozen = self._frozen_checks - 1, snapshots.frozen_checksum()
        self._notes = [note]


def _parameters(state: Inventory) -> list[torch.Tensor]:
    return [parameter for model in state.models for parameter in model.parameters()]


def _trained(state: Inventory) -> list[torch.Tensor]:
    tensors = [parameter for parameter in _parameters(state) if parameter.requires_grad]
    for optimizer in state.optimizers:
        slots = (
            slot
            for parameter_state in optimizer.state.values()
            for slot in parameter_state.values()
        )
        tensors += (slot for slot in slots if isinstance(slot, torch.Tensor))
    return tensors


def _comparison_of(notes: list[Note]) -> Comparison:
    return Comparison(
        [note.boundary for note in notes],
        [value for note in notes for value in (note.sample, note.checksum, note.frozen)],
        {digest for note in notes for digest in note.logs.digests},
        {name for note in notes for name in note.late},
        max((note.why_copied for note in notes), default=""),
    )


def _difference(operation: Operation, signature: str, lost: Input, rank: int) -> str:
    """Describe how a replayed collective differs from the lost rank's; empty if it does not."""
    if operation.signature != signature:
        return f"makes {operation.signature}, where the lost one made {signature}"
    own_notes, lost_notes = decode_notes(operation.notes), decode_notes(lost.notes)
    both = compared([_comparison_of(own_notes), _comparison_of(lost_notes)])
    assert both is not None
    if not both.are_together:
        return "has not ended the step where the lost one did"
    if not both.are_equal:
        return "has other weights or another optimizer state than the lost one had"
    if [note.generators for note in own_notes] != [note.generators for note in lost_notes]:
        return "has drawn other random numbers than the lost one"
    if operation.is_repeatable and operation.digest(rank) != lost.digest:
        return f"sends other values in {operation.signature} than the lost one did"
    return ""
