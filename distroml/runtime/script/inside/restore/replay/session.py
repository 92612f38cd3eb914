"""The process-wide session of recovery in place, from ``init_process_group`` until exit."""

from __future__ import annotations

import os
import pickle
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import GivenUp, NoReplay, Obstacle, Obstructed
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.recorded import Recording
from distroml.runtime.script.inside.restore.replay.channel import Channel
from distroml.runtime.script.inside.restore.replay.collectives.journal import OPENING
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.loop import Loop, ResumePoint
from distroml.runtime.script.inside.restore.replay.member import Member
from distroml.runtime.script.inside.restore.replay.recovery.holdings import WORLD
from distroml.runtime.script.inside.state import sleep
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.logs.keeper import Logs
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


class Session:
    """The ``controller.Recovery`` implementation in which surviving ranks continue to run.

    Before ``connect``, it only records why recovery in place was disabled, if it was.
    """

    keeps_survivors = True

    def __init__(self) -> None:
        self.member: Member | None = None
        self.loop: Loop | None = None
        self.logs: Logs | None = None
        self.wrappers: WeakKeyDictionary[DistributedDataParallel, object] = WeakKeyDictionary()
        """The process group of each DDP object's reducer."""
        self.is_between_steps = True
        self.saves = 0
        """The number of saves that all ranks have announced."""
        self.recording: Recording | None = None
        """The recording of a rehearsal, until its end."""
        self._has_begun = False
        self._obstacle: Obstacle | None = None
        self._pid = 0
        self._channels: dict[str, Channel] = {}
        self._groups_made: Counter[tuple[int, ...]] = Counter()
        self._updates = 0
        """The number of optimizer steps since the last step boundary."""

    @property
    def obstacle(self) -> Obstacle | None:
        """Why recovery in place was disabled, if it was."""
        return self._obstacle if self.loop is None else self.loop.obstacle

    @property
    def active_loop(self) -> Loop | None:
        """The step tracker, or None if recovery in place is inactive or this is a forked child without its threads."""
        return self.loop if not self.obstacle and os.getpid() == self._pid else None

    @property
    def is_active(self) -> bool:
        return self.active_loop is not None

    @property
    def is_behind(self) -> bool:
        return self.member is not None and self.member.is_behind

    @property
    def is_rehearsing(self) -> bool:
        """Whether this is a standby process that runs the script as a newcomer, and has not met the other ranks."""
        return self.recording is not None

    @property
    def has_recovered(self) -> bool:
        return self.member is not None and self.member.has_recovered

    def timeouts_s(self) -> list[float]:
        """Return the timeouts of the script's process groups."""
        given = (channel.timeout_s for channel in list(self._channels.values()))
        return [timeout_s for timeout_s in given if timeout_s is not None]

    def connect(self, address: str, timeout_s: float) -> None:
        """Rendezvous with the other ranks through the worker at ``address``.

        If the worker is unreachable, recovery in place is disabled.
        """
        if self._meet_through(member := Member(), address, timeout_s):
            self._begin(member)

    def rehearse(self, recording: Recording) -> None:
        """Run the script as a newcomer, against ``recording``. The rendezvous follows when it needs its resume point."""
        assert recording.opening is not None
        (member := Member()).rehearse(recording.opening)
        self._begin(member).recorder.is_offered = True
        self.recording = recording

    def dry_inputs(self) -> Iterator[Any]:
        assert self.loop is not None
        assert self.recording is not None
        self.loop.is_steered = True
        rehearsal.begin_steps()
        for data in self.recording.inputs:
            if not rehearsal.skips_steps():
                yield pickling.loads(data)

    def _begin(self, member: Member) -> Loop:
        self.member, self._pid, link.is_replayed = member, os.getpid(), True
        self.loop = loop = Loop(member, lambda: list(self.wrappers))
        log.rank().count_steps(lambda: loop.step + (self._updates > 0))
        return loop

    def _meet_through(self, member: Member, address: str, timeout_s: float | None) -> bool:
        try:
            member.connect(address, timeout_s)
        except DistroMLError:
            self.fall_back(NoReplay.WORKER_UNREACHABLE())
            return False
        self.logs = Logs.of_this_process(member.group.rank)
        return True

    def _end_rehearsal(self) -> None:
        """If this process rehearses, wait until a rank is lost, and meet the survivors."""
        if self.recording is not None and (loop := self.active_loop) is not None:
            sizes = () if rehearsal.sleeps() else self.recording.state_sizes
            loop.member.holdings.reserve.touch(sizes, rehearsal.is_needed)
            sleep.until_replayed(list(self.wrappers))
            self.recording = None
            self._meet_through(loop.member, os.environ.get(ADDRESS_VARIABLE, ""), None)

    def fall_back(self, obstacle: Obstacle) -> None:
        if (loop := self.active_loop) is not None and link.is_dry:
            # It rehearses a marked loop, and its rank has left replay here too.
            loop.obstacle, loop.is_joining, self.recording = obstacle, False, None
            loop.member.is_behind = loop.member.has_recovered = False
            loop.member.holdings.close()
            self._leave_channels()
        elif loop is not None:
            loop.fall_back(obstacle)
        elif not self.obstacle and self.loop is None:
            self._obstacle = obstacle
            log.fall_back(obstacle)

    def leave(self, obstacle: Obstacle) -> None:
        """End replay on all ranks at once. Unless a recovery has broken torch's groups, the ``link`` takes over."""
        for channel in list(self._channels.values()):
            channel.drain()
        self.fall_back(obstacle)
        if not self.has_recovered:
            self._leave_channels()

    def _leave_channels(self) -> None:
        link.is_replayed = False
        for channel in list(self._channels.values()):
            channel.leave()

    def restart(self, obstacle: Obstacle) -> NoReturn:
        if self.member is None:
            raise Obstructed(obstacle)
        self.member.restart(obstacle)

    def resume_point(self) -> ResumePoint | None:
        self._end_rehearsal()
        return None if (loop := self.active_loop) is None else loop.resume_point

    def steer(self) -> ResumePoint | None:
        if (loop := self.active_loop) is not None:
            loop.is_steered = True
        return self.resume_point()

    def before_last_step(self) -> None:
        """Do nothing: each step boundary has a snapshot."""

    def end_of_training(self) -> None:
        if (loop := self.active_loop) is not None:
            loop.end()

    def needs_plain(self, obstacle: Obstacle) -> None:
        """Fall back to torch's own process groups, or restart all ranks if a recovery has broken those."""
        assert self.member is not None
        self.fall_back(obstacle)
        if self.member.has_recovered:
            self.member.restart(obstacle)

    @contextmanager
    def making_groups(self) -> Iterator[bool]:
        """Guard the creation of a process group, and yield whether torch's own group can be created.

        After a recovery it cannot: a newcomer could not rendezvous with survivors that have passed this point.
        """
        assert self.member is not None
        with self.member.unrecoverable(GivenUp.LOST_IN_NEW_GROUP()):
            yield not self.member.has_recovered

    @contextmanager
    def sending_first_weights(self) -> Iterator[None]:
        loop = self.loop
        if loop is not None:
            loop.sends_first_weights = True
        try:
            yield
        finally:
            if loop is not None:
                loop.sends_first_weights = False

    def channel(self, members: Sequence[int]) -> Channel:
        """Return the channel for a new process group. Empty ``members`` stand for the default group."""
        assert self.loop is not None
        name = WORLD
        if ranks := tuple(members):
            self._groups_made[ranks] += 1
            name = f"group {self._groups_made[ranks]} of {ranks}"
            self.loop.made_group()
        if name not in self._channels:
            all_ranks = range(self.loop.member.group.world_size)
            self._channels[name] = Channel(self.loop, name, ranks or all_ranks)
        return self._channels[name]

    def end_step(self) -> None:
        """Complete the step's collectives, so that the state can be read at the boundary that follows."""
        for channel in list(self._channels.values()):
            channel.drain()
        if self.loop is not None:
            self.loop.allow_reading()

    def step_boundary(self, step: int, state: Inventory, position: Any = None) -> None:
        if self.loop is None or os.getpid() != self._pid:
            return
        self._end_rehearsal()
        loop = self.loop
        is_first, self._has_begun = not self._has_begun, True
        if not loop.obstacle:
            self.end_step()
            with self._keeping_logs(state, is_joining=loop.is_joining):
                loop.pass_boundary(step, state, position)
            self._updates, self.is_between_steps = 0, True
        # Exchange the notes of the first step boundary immediately.
        if is_first and loop.boundary <= OPENING + 1:
            self.meet(Kind.AGREEMENT)

    @contextmanager
    def _keeping_logs(self, state: Inventory, *, is_joining: bool) -> Iterator[None]:
        """Include the script's logs in the state that the block captures or restores at a step boundary."""
        if self.logs is None:
            yield
            return
        state.own = {**state.own, "logs": self.logs}
        if is_joining:
            self.logs.flush()  # output from the setup must be on disk before it can be undone
            yield
            self.logs.rewind_and_warn()
        else:
            self.logs.pass_boundary()
            yield

    def updated(self) -> None:
        """Record an optimizer step. One outside a supported framework's loop disables recovery in place."""
        if torch.compiler.is_compiling() or (loop := self.active_loop) is None:
            return
        self._updates += 1
        self.is_between_steps = True
        if loop.boundary == OPENING and (link.is_dry or not loop.is_joining):
            self.fall_back(NoReplay.OUTSIDE_FRAMEWORK())

    def meet(self, kind: Kind) -> None:
        """Run an internal barrier with all ranks, unless they have disabled recovery in place."""
        if (world := self._channels.get(WORLD)) is not None:
            world.drain()
            if not world.has_fallen_back:
                world.submit(Operation(kind), lambda result: None, lambda: None, waits=True)

    def before_save(self) -> None:
        if os.getpid() == self._pid:
            self.saves += 1
            if (loop := self.active_loop) is not None:
                loop.note_weights()
            self.meet(Kind.AGREEMENT)

    def check_for_saves(self) -> None:
        is_training = self.loop is not None and self.loop.boundary != OPENING
        has_saved = bytes([bool(log.rank().has_saved())])
        if is_training and any(self._gather(has_saved, is_repeatable=False)):
            self.before_save()

    def weights_loaded(self) -> None:
        loop = self.active_loop
        self._gather(b"" if loop is None else str(loop.checksum()).encode(), is_repeatable=True)

    def _gather(self, own: bytes, *, is_repeatable: bool) -> bytes:
        """Gather and concatenate the bytes ``own`` from all ranks, or return b"" if recovery in place is disabled."""
        world, gathered = self._channels.get(WORLD), bytearray()
        if world is not None and not world.has_fallen_back and os.getpid() == self._pid:
            operation = Operation(Kind.AGREEMENT, tensor_of(own), is_repeatable=is_repeatable)
            world.submit(
                operation, lambda result: gathered.extend(result.tolist()), lambda: None, waits=True
            )
        return bytes(gathered)

    def decide(self, value: Any) -> Any:
        world, decision = self._channels.get(WORLD), [value]
        if world is None or world.has_fallen_back or os.getpid() != self._pid:
            return value
        sent = tensor_of(pickle.dumps(value) if world.rank == 0 else b"")

        def deliver(result: Tensor) -> None:
            if len(result):
                decision[0] = pickle.loads(tensor_view(result))

        operation = Operation(Kind.DECISION, sent, root=0, is_repeatable=False)
        world.submit(operation, deliver, lambda: None, waits=True)
        self.meet(Kind.AGREEMENT)
        return decision[0]

    def exit(self) -> None:
        """Wait until all ranks have reached their exit, because a rank lost in its final save needs the others."""
        loop, world = self.loop, self._channels.get(WORLD)
        if loop is None or world is None or os.getpid() != self._pid or self.is_rehearsing:
            return
        error = getattr(sys, "last_value", None)
        if loop.is_joining or (error is not None and self.is_behind):
            how = "ended" if error is None else f"failed ({error!r})"
            loop.member.restart(GivenUp.NEWCOMER_ENDED(ended=how))
        if error is not None:
            return
        loop.exit()
        with suppress(DistroMLError, CollectiveBroken):  # the others are elsewhere, or gone
            self.meet(Kind.EXIT)  # compares the weights, so it precedes accepting a save
            log.rank().keep_saves()
            self.meet(Kind.EXIT)
            if not loop.obstacle:
                loop.member.stepped(loop.step + (self._updates > 0))
                loop.member.finish()
                world.leave_together()


session = Session()
