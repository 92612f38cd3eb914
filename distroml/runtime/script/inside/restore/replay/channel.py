"""Ordered execution of one process group's collectives, across failures and generations."""

from __future__ import annotations

import os
import queue
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as c10d
from torch import Tensor
from torch.futures import Future

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import GivenUp
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.restore.replay.collectives.device_sum import MAX_BATCH_BYTES
from distroml.runtime.script.inside.restore.replay.collectives.journal import (
    OPENING,
    Entry,
    Section,
)
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    OURS,
    Kind,
    Operation,
)
from distroml.runtime.script.inside.restore.replay.collectives.transport import Transport
from distroml.runtime.script.inside.restore.replay.loop import Loop
from distroml.runtime.script.inside.restore.replay.recovery.custody import Input
from distroml.runtime.script.inside.restore.replay.recovery.holdings import WORLD
from distroml.runtime.script.inside.state.alone import refuses_collectives
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.device import Stream
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.threads import inside_torch
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

MAX_QUEUED = 1024
"""The limit on pending asynchronous collectives. Beyond it, submitting blocks."""
MAX_KEPT_WEIGHTS_BYTES = 32 * 2**20
"""The size limit for journaling DDP's broadcast of the initial weights.

Above it, a newcomer uses its own weights until it receives the memory snapshot.
"""


class _Call(NamedTuple):
    """A queued collective, with its position in the journal and the future for its result."""

    operation: Operation
    deliver: Callable[[Tensor], object]
    plain: Callable[[], Any]
    section: Section
    number: int
    is_first_weights: bool
    stream: torch.Stream | None
    ready: torch.Event | None
    """The event that fires when the GPU has computed the input, or None for host tensors."""
    future: Future[Any]
    is_awaited: bool
    """Whether the submitting thread executes the collective itself."""


class Work(c10d.Work):
    """A handle to a queued collective. ``wait`` executes the queue itself, which saves two thread switches."""

    def __init__(self, future: Future[Any], drain: Callable[[Future[Any]], None]) -> None:
        super().__init__()
        self._future, self._drain = future, drain

    @torch_compat.never_compiled
    def wait(self, timeout: object = None) -> bool:
        self._drain(self._future)
        self._future.wait()
        return True

    def get_future(self) -> Future[Any]:
        return self._future

    def is_completed(self) -> bool:
        return self._future.done()

    def result(self) -> Any:
        return self._future.value()


class Channel:
    """The queue that executes and journals the collectives of one process group.

    A background thread executes asynchronous collectives in order, so that they overlap with computation.

    Args:
        name: identifies the group, and is identical in every process.
        members: the ranks of the group.
    """

    def __init__(self, loop: Loop, name: str, members: Sequence[int]) -> None:
        self._loop, self._member, self.name, self.members = loop, loop.member, name, members
        self.rank = members.index(loop.member.group.rank)
        self.timeout_s: float | None = None
        """The timeout of the script's group."""
        self.has_fallen_back = False
        """Whether the group has disabled recovery in place. All ranks learn this from the same collective."""
        self.device: torch.device | None = None
        """The GPU whose tensors are exchanged directly. A generation connects only one GPU per rank."""
        self._calls: deque[_Call] = deque()
        self._completed: deque[Entry] = deque()
        """The journal entries of upcoming calls that already ran in a batch with an earlier call."""
        self._issuing, self._running = threading.Lock(), threading.RLock()
        self._wakes: queue.SimpleQueue[None] | None = None
        self._transport: Transport | None = None
        self._boundary, self._count = OPENING, 0
        """The latest step boundary, and the number of collectives on this channel since then."""

    @property
    def is_plain(self) -> bool:
        """Whether the next collective goes to torch's own group."""
        return self.has_fallen_back and not self._member.has_recovered and not self._calls

    def submit(
        self,
        operation: Operation,
        deliver: Callable[[Tensor], object],
        plain: Callable[[], Any],
        *,
        waits: bool,
    ) -> c10d.Work:
        """Queue a collective and return its work handle.

        Args:
            deliver: receives the result, and returns the value of the work's future.
            plain: starts the same collective in torch's own group, for use after a fallback.
        """
        if refuses_collectives.get():
            raise DistroMLError(f"only this rank has come to {operation.signature}")
        loop, future = self._loop, Future[Any]()
        loop.check_thread()
        stream = torch.accelerator.current_stream() if accelerator_in_use() else None
        ready = None
        if not operation.sent.is_cpu:
            stream = torch.accelerator.current_stream(operation.sent.device)
            ready = stream.record_event()
        waits = waits or loop.is_joining or len(self._calls) >= MAX_QUEUED
        with self._issuing:
            if self._boundary != loop.boundary:
                self._boundary, self._count = loop.boundary, 0
            if self.name == WORLD:
                operation.notes, operation.comparison = loop.take_notes()
            position = (self.name, self._boundary), self._count, loop.sends_first_weights
            self._calls.append(
                _Call(operation, deliver, plain, *position, stream, ready, future, waits)
            )
            self._count += not loop.is_joining
        if waits:
            self.drain(future)
        if self._calls:
            self._wake()
        return Work(future, self.drain)

    def drain(self, until: Future[Any] | None = None) -> None:
        """Execute all queued collectives, or only as many as are needed to complete ``until``."""
        while self._calls and not (until is not None and until.done()):
            with self._running:
                if self._calls and not (until is not None and until.done()):
                    self._run(self._calls[0])
        if until is None:
            with self._running:  # another thread may still be delivering the last result
                pass

    def leave(self) -> None:
        """Leave all further collectives to torch's own group. The queue must be empty on all ranks."""
        if not self.has_fallen_back and self.name == WORLD and self._transport is not None:
            self._transport.release_devices()
        self.has_fallen_back = True

    def leave_together(self) -> None:
        """Wait for all ranks after the last collective, then disconnect the GPUs.

        A rank that exited immediately could break that collective for a slower rank.
        """
        if self._transport is not None:
            with suppress(CollectiveBroken):
                self._transport.barrier()
            self._transport.disconnect_devices()

    def _wake(self) -> None:
        if self._wakes is None:
            self._wakes = queue.SimpleQueue()
            threading.Thread(target=self._serve, name="in-place-channel", daemon=True).start()
        self._wakes.put(None)

    def _serve(self) -> None:
        assert self._wakes is not None
        while True:
            self._wakes.get()
            try:
                with inside_torch():
                    while self._run_asynchronous():
                        pass
            except BaseException:
                # DDP's reducer would mistake a failed future for a result.
                traceback.print_exc()
                sys.stderr.flush()
                os._exit(1)

    def _run_asynchronous(self) -> bool:
        """Execute the next collective if it is asynchronous, and return whether it was.

        A blocking collective is left to its caller, which may hold an import lock that unpickling the result needs.
        """
        with self._running:
            if not self._calls or self._calls[0].is_awaited:
                return False
            self._run(self._calls[0])
            return True

    def _run(self, call: _Call) -> None:
        try:
            result = None
            while result is None and (self._completed or not self._is_for_torch(call.operation)):
                with torch.inference_mode(False):  # tensors allocated here are modified later
                    result = self._result(call)
            with call.stream or nullcontext():
                value = _value_of(call.plain()) if result is None else call.deliver(result)
        finally:
            self._calls.popleft()
        call.future.set_result(value)

    def _is_for_torch(self, operation: Operation) -> bool:
        return self.has_fallen_back and (operation.kind in OURS or not self._member.has_recovered)

    def _result(self, call: _Call) -> Tensor | None:
        """Return the result of ``call``, or None if the ranks disabled recovery in place before completing it."""
        operation, loop = call.operation, self._loop
        if len(self.members) == 1:
            return self._alone(operation).clone()
        if loop.is_joining:
            entry = self._setup_entry(operation)
            if link.is_dry and entry and entry.result is None and operation.root != self.rank:
                # The weights were too large to keep. This has the hook of their broadcast mark them.
                link.taint.add([])
        else:
            if not self._completed:
                gpus = self._member.group.device_group
                with nullcontext() if call.ready is None else _beside_backward(call, gpus):
                    self._completed += self._complete(call)
            if not self._completed:
                return None
            loop.check(entry := self._completed.popleft())
        return self._alone(operation) if entry is None or entry.result is None else entry.result

    def _alone(self, operation: Operation) -> Tensor:
        """Return the result that ``operation`` would have if every rank sent this rank's data."""
        if operation.kind is Kind.GRADIENTS:  # no other rank has any, or they are discarded
            return flat_bytes(operation.sent)
        return operation.combine([flat_bytes(operation.sent)] * len(self.members))

    def _setup_entry(self, operation: Operation) -> Entry | None:
        """Return the journal entry for a collective that a replacement process issues before its first step, if any.

        Its setup may differ from the lost process's, because caches are already filled and checkpoints are absent. It
        may therefore skip collectives and add barriers. Any other mismatch restarts all ranks.
        """
        if self._loop.is_steered:
            return None
        if not operation.sent.is_cpu:
            self._member.receive_opening()
        with self._member.steady() as holdings:
            entries = holdings.journal.sections.get((self.name, OPENING), [])
        is_barrier = operation.kind in (Kind.BARRIER, Kind.AGREEMENT)
        for number in range(self._count, len(entries)):
            if entries[number].signature == operation.signature:
                self._count = number + 1
                return entries[number]
            if is_barrier:
                break
        if not is_barrier:
            self._member.restart(GivenUp.EXTRA_COLLECTIVE(collective=operation.signature))
        return None

    def _replayed_entry(self, call: _Call) -> Entry | None:
        """Return the journal entry of ``call``, if there is one, after checking that the replay matches it."""
        with self._member.steady() as holdings:
            entry = holdings.journal.find(call.section, call.number)
            if entry is None:
                return None
            lost: Input | None
            if self.name == WORLD:
                lost = holdings.custody.input_of(self.rank, call.section[1], call.number)
            else:
                lost = Input(entry.digests[self.rank])
        self._loop.check_repeated(call.operation, entry.signature, lost, self.rank)
        return entry

    def _complete(self, call: _Call) -> list[Entry]:
        """Execute ``call`` and any calls batched with it, and return their journal entries.

        A result that is already in the journal is replayed. After a failure, the calls are retried in the next
        generation.
        """
        member, operation, journal = self._member, call.operation, self._member.holdings.journal
        while True:
            if entry := self._replayed_entry(call):
                return [entry]
            group = member.open_group()
            if entry := self._replayed_entry(call):  # another rank had completed it
                return [entry]
            batch, memory, keep = self._batch(call), None, None
            if self.name == WORLD:
                keep = partial(member.holdings.custody.keep, group, call.section[1], call.number)
            if operation.sent.is_cpu and operation.kept_on is not None:
                memory = journal.host_memory(operation.sent.nbytes)
            try:
                with member.within(self._timeout_of(operation), operation.kind.value):
                    entries, obstacle = self._transport_of(group).exchange(
                        [queued.operation for queued in batch], self._loop.obstacle, memory, keep
                    )
            except CollectiveBroken:
                continue
            with member.steady():
                if member.group is not group:  # the new generation does not know this result
                    continue
                entries = [
                    self._add_to_journal(*pair) for pair in zip(batch, entries, strict=False)
                ]
                if call.ready is not None:  # the reducer and a recovery read on other streams
                    torch.accelerator.current_stream().synchronize()
                if entries and self.name == WORLD:
                    member.all_reached(self._loop.step)
            if obstacle:
                self.has_fallen_back = True
                self._loop.fall_back(obstacle)
                if self.name == WORLD and not member.has_recovered:  # torch's own group takes over
                    self._transport_of(group).release_devices()
            return entries

    def _timeout_of(self, operation: Operation) -> float | None:
        """Return how long ``operation`` may wait for the other ranks, or None for no limit.

        DistroML's own collectives take the wait of the script's next one. After the training there may be no next one,
        and one rank may work alone for hours.
        """
        if operation.kind is Kind.EXIT or (operation.kind in OURS and self._loop.has_ended):
            return None
        return operation.timeout_s or self.timeout_s

    def _transport_of(self, group: RankGroup) -> Transport:
        if self._transport is None or self._transport.group is not group:
            if self._transport is not None:
                self._transport.disconnect_devices()
            self._transport = Transport(
                group, self.members, self.name, may_share=self.name == WORLD
            )
        return self._transport

    def _batch(self, first: _Call) -> list[_Call]:
        """Return ``first`` and, on a GPU, the following gradient calls whose inputs are already computed.

        The hosts synchronize twice per batch, which takes about as long as NCCL needs for a bucket. Batching amortizes
        that cost.
        """
        batch, size_bytes = [first], first.operation.sent.nbytes
        while first.ready is not None and len(batch) < len(self._calls):
            call = self._calls[len(batch)]
            sent = call.operation.sent
            size_bytes += sent.nbytes
            fits = sent.dtype == first.operation.sent.dtype and size_bytes <= MAX_BATCH_BYTES
            fits &= first.operation.kind is call.operation.kind is Kind.GRADIENTS
            if not fits or call.operation.notes or call.ready is None or not call.ready.query():
                break
            batch.append(call)
        return batch

    def _add_to_journal(self, call: _Call, entry: Entry) -> Entry:
        """Add a completed collective to the journal, and return its entry with the result for the script."""
        operation, journal, stored_result = (
            call.operation,
            self._member.holdings.journal,
            entry.result,
        )
        assert stored_result is not None
        is_borrowed = operation.kind is Kind.GRADIENTS and operation.kept_on is None
        if is_borrowed or (operation.kind is Kind.GRADIENTS and not operation.sent.is_cpu):
            stored_result = flat_bytes(operation.sent).copy_(stored_result)
            entry = entry._replace(result=stored_result)
            if operation.kept_on is not None:
                stored_result = journal.copy_of(stored_result, operation.kept_on)
        elif call.is_first_weights and entry.size_bytes > MAX_KEPT_WEIGHTS_BYTES:
            stored_result = None
        elif not stored_result.is_cpu:
            stored_result = journal.keep(call.section, stored_result)
        journal.add(call.section, entry._replace(result=stored_result), is_borrowed=is_borrowed)
        return entry


@contextmanager
def _beside_backward(call: _Call, gpus: object) -> Iterator[None]:
    """Wait until the GPU has computed the input of ``call``, then run the block on its exchange stream.

    The script's streams never wait for the exchange stream, so a kernel whose peer has died cannot block them.
    """
    assert call.ready is not None
    device = call.operation.sent.device
    with (
        gpus.expecting(call.ready) if isinstance(gpus, DeviceGroup) else nullcontext(),
        torch.accelerator.device_index(device.index),
        Stream(device).after(call.ready),
    ):
        call.ready.synchronize()
        yield


def _value_of(work: c10d.Work | None) -> object:
    if work is None:
        return None
    work.wait()
    return work.get_future().value()
