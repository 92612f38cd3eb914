"""A process's connection to the other ranks: its detachable groups, and whether their calls are real."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as c10d

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.groups import tables
from distroml.runtime.script.inside.groups.detachable import nccl
from distroml.runtime.script.inside.groups.detachable.calls import MESSAGES, Call
from distroml.runtime.script.inside.groups.detachable.errors import ErrorWatch
from distroml.runtime.script.inside.groups.detachable.group import DetachableGroup
from distroml.runtime.script.inside.groups.detachable.recording import NotRecorded, RecordedCalls
from distroml.runtime.script.inside.groups.detachable.taint import Taint
from distroml.runtime.script.inside.groups.detachable.work import Work
from distroml.runtime.script.inside.groups.hooks import Made, NewGroup
from distroml.runtime.script.inside.groups.plain import plain_groups
from distroml.runtime.script.inside.injected.line import ABORT_S
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.sockets import open_sockets, shut_down
from distroml.runtime.training.state.values.seeding import accelerator_in_use

MAX_UNMARKED_UPDATES: Final = 256
"""The number of optimizer steps before any marked loop after which the groups only pass calls on.

It leaves room for a warm-up or a search for the learning rate. Until then, an unmarked script pays for the recording.
"""
CALL_S: Final = 0.5
"""How long an abort waits for the calls of NCCL that are under way."""


class Link:
    """The switch of all of a process's detachable groups."""

    def __init__(self) -> None:
        self.recording = RecordedCalls()
        self.taint = Taint()
        self.is_recording = True
        self.is_dry = False
        self.is_replayed = False
        """Whether replay makes the groups and answers their calls, as under ``--in-place`` until a marked loop begins."""
        self.opening: dict[Any, list[Any]] | None = None
        """What replay had journaled when it was left in the setup, until a loop offers its recording."""
        self.sends_weights = False
        """Whether torch is broadcasting a model's tensors, as DDP does at its start."""
        self.obstacle: Obstacle | None = None
        """Why the groups cannot detach."""
        self.on_error: Callable[[Exception], bool] | None = None
        """Decides whether the step of a failed collective is discarded. Without it, errors reach the script."""
        self.on_link_error: Callable[[str], bool] | None = None
        """Hears an error that NCCL has reported, and returns whether the process waits for the next generation."""
        self.on_call: Callable[[str, str], None] | None = None
        """Hears the group and the summary of each real collective."""
        self.count = 0
        """The number of groups that the ranks have made, from which torch derives the name of the next."""
        self._unmarked_updates = 0
        self._made: dict[DetachableGroup, NewGroup] = {}
        self._sockets: set[str] = set()
        self._errors = ErrorWatch(self._hears_error)
        self._callers: set[int] = set()
        """The threads that are within a call of a plain group."""

    @property
    def joins_gpus(self) -> bool:
        """Whether the script has a group among GPUs, whose link can fail without any process."""
        return any(nccl.gpu_backends(group.names.backend) for group in list(self._made))

    @property
    def is_in_dry_step(self) -> bool:
        """Whether the script is past its setup, and nothing that it computes is kept."""
        return self.is_dry and not self.recording.is_setting_up

    @property
    def names(self) -> list[str]:
        """The names of all groups that the script has, in the order in which it has made them."""
        return [*torch_compat.known_groups.pg_names.values()]

    @property
    def history(self) -> tuple[list[str], int]:
        """What processes must have in common to connect their groups, and any that they make later."""
        return self.names, self.count

    @property
    def has_seen_groups(self) -> bool:
        """Whether the script has made groups, and could have come to a marked loop at that time."""
        return self.count > 0

    @property
    def has_only_own_groups(self) -> bool:
        return all(group in self._made for group in list(torch_compat.known_groups.pg_map))

    def replay(self, recording: RecordedCalls) -> None:
        """Answer all calls from ``recording``, as a rehearsal does from its start."""
        recording.rewind()
        self.recording, self.is_recording, self.is_dry = recording, False, True

    # --- for the groups ---

    def make_group(self, new: NewGroup) -> Made:
        """Make a detachable group, beneath which is torch's own unless the process is dry."""

        def make_wrapper(plain: c10d.ProcessGroup | None, store: c10d.Store) -> DetachableGroup:
            group = DetachableGroup(self, (new.rank, new.size), store, new.names)
            if plain is not None:
                group.attach(plain)
            return group

        abortable = _abortable(new)
        if self.is_replayed:  # replay's hook lies beneath this one, and its groups can detach too
            with self._connecting(new):
                made = abortable.plain()
        else:
            made = abortable.wrapped(
                nullcontext(False) if self.is_dry else self._connecting(new), make_wrapper
            )
        if isinstance(group := made[0], DetachableGroup):
            self._made[group], group.is_nonblocking = new, abortable is not new
            self._watch(group)
        return made

    def _watch(self, group: DetachableGroup) -> None:
        devices = [*map(torch.device, nccl.gpu_backends(group.names.backend))]
        if devices and group.plain is not None:
            is_fatal = nccl.ends_process(os.environ)
            self._errors.add(group.plain, group.names.name, devices, is_fatal=is_fatal)

    def shut_down(self, group: DetachableGroup) -> None:
        """Forget a group that the script has destroyed."""
        self._made.pop(group, None)
        if group.plain is not None:
            plain_groups.shut_down(
                group.plain
            )  # it waits for the collectives, which may still fail
            self._errors.remove(group.plain)

    @contextmanager
    def _connecting(self, new: NewGroup) -> Iterator[bool]:
        """Let torch make a group within the block, such that its failure can be survived.

        The connections that Gloo opens are noted, since nothing else could interrupt it.
        """
        before = open_sockets()
        with nccl.sparing_process() if nccl.is_of_torch(new.backend) else nullcontext():
            yield True
        self._sockets |= open_sockets().keys() - before.keys()

    def run(self, call: Call, start: Callable[[], Any]) -> Any:
        """Make a call through ``start``, or answer it with a stand-in, and return its handle."""
        if self.is_dry:
            if _is_captured(call):
                self.give_up(NotWarm.CUDA_GRAPH())
            self.stand_in(call)
            return Work(call, None, self)
        if (on_call := self.on_call) is not None and call.name not in MESSAGES:
            on_call(call.group, call.summary)
        if self._errors.has_groups and not self.obstacle and _is_captured(call):
            self.give_up(NotWarm.CUDA_GRAPH())
        if self.obstacle:
            return start()
        record = None
        if self.is_recording:
            record = self.recording.expect(call, is_weights=self.sends_weights)
        try:
            real = self._launch(start)
        except RuntimeError as error:
            if not self.survives(error):
                raise
            return self.run(call, start)
        if real is None and record is not None:  # NCCL has queued it on the script's own stream
            record()
        # A collective on a GPU raises no error.
        elif real is not None and (record or (self.on_error is not None and call.is_on_cpu)):
            return Work(call, real, self, record)
        return real

    def _launch(self, start: Callable[[], Any]) -> Any:
        self._callers.add(caller := threading.get_ident())
        try:
            return start()
        finally:
            self._callers.discard(caller)

    def _hears_error(self, error: str) -> bool:
        on_link_error = self.on_link_error
        return self.is_dry or (on_link_error is not None and on_link_error(error))

    def survives(self, error: Exception) -> bool:
        """Return whether the step in which a collective has failed is being discarded. This may wait for the worker."""
        on_error = self.on_error
        return self.is_dry or (on_error is not None and on_error(error))

    def stand_in(self, call: Call) -> None:
        try:
            is_right = self.recording.answer(call)
        except NotRecorded as error:
            rehearsal.refuse(NotWarm.SETUP_DIFFERS(function=str(error)))
        if self.recording.is_setting_up and not is_right:
            self.taint.add(call.outputs)

    def needs_others(self, what: str) -> None:
        """Note that the script uses something that has no stand-in."""
        self.give_up(NotWarm.NEEDS_OTHER_RANKS(function=what))

    def give_up(self, obstacle: Obstacle) -> None:
        """Leave all further calls to torch, since the groups cannot detach."""
        self.obstacle, self.opening = self.obstacle or obstacle, None
        if self.is_dry:
            rehearsal.refuse(self.obstacle)

    def note_update(self) -> None:
        """Count an optimizer step, and stop recording a script that trains without a marked loop."""
        if not torch.compiler.is_compiling() and self.recording.is_setting_up and not self.obstacle:
            self._unmarked_updates += 1
            if self._unmarked_updates > MAX_UNMARKED_UPDATES:
                self.give_up(NotWarm.TRAINS_BEFORE_LOOP())
                self.recording = RecordedCalls()

    def leave_to_parent(self) -> None:
        """Stop recording, and waiting for the worker, in the child of a fork."""
        self.obstacle, self.on_error, self.on_call = NotWarm.FORKED(), None, None

    # --- for a recovery ---

    def detach(self) -> None:
        """Answer with stand-ins from now on, and free every thread that waits for another rank, or end the process."""
        self.is_dry, sockets, self._sockets = True, self._sockets, set()
        # NCCL wants no call during an abort. One that stays longer waits for a lost peer, and only the abort ends it.
        ends_s = time.monotonic() + CALL_S * self._errors.has_groups
        while self._callers and time.monotonic() < ends_s:
            time.sleep(CALL_S / 100)
        self._errors.clear()
        with plain_groups.aborting(ABORT_S):
            shut_down(frozenset(sockets))
        if plain_groups.is_aborting:
            rehearsal.refuse(NotWarm.ABORT_HANGS(seconds=ABORT_S))

    def attach(self, store: c10d.Store) -> None:
        """Give each group a new one of torch's own, together with all other ranks."""
        devices = {group: group.bound_device_id for group in self._made}
        for group in devices:  # or torch would split the new groups from the old default one
            group.bound_device_id = None
        for group, new in list(self._made.items()):
            tables.unregister(group)  # torch would refuse the name
            with self._connecting(new):
                again = _abortable(new.with_timeout(group.timeout))
                plain, own_store = again.plain(store, pg_tag=None)
            tables.unregister(plain)
            new.register(group, own_store)
            plain_groups.add(plain)
            group.attach(plain)
            self._watch(group)
        for group, device in devices.items():
            group.bound_device_id = device


def _abortable(new: NewGroup) -> NewGroup:
    if not nccl.is_of_torch(new.backend):
        return new
    return new.with_options(nccl.nonblocking(new.options, new.timeout))


def _is_captured(call: Call) -> bool:
    """Return whether a call becomes part of a graph, which would repeat it without any group."""
    accelerator = accelerator_in_use()
    return getattr(accelerator, "is_current_stream_capturing", bool)() and not call.is_on_cpu


link = Link()
os.register_at_fork(after_in_child=link.leave_to_parent)


def store_of_generation(timeout: timedelta) -> c10d.Store:
    """Connect to the store that rank 0's worker hosts for the present generation."""
    host, _, port = os.environ["DISTROML_STORE"].rpartition(":")
    return c10d.TCPStore(host.strip("[]"), int(port), timeout=timeout, wait_for_workers=False)
