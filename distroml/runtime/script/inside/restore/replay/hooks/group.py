"""The script's process group. Supported collectives are journaled for recovery, and the rest go to torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.model.layout.obstacles import NoReplay
from distroml.runtime.script.inside.groups.detachable import calls
from distroml.runtime.script.inside.groups.detachable.group import DetachableGroup
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.wrapper import Names
from distroml.runtime.script.inside.restore.replay.channel import Channel
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    REDUCTIONS,
    Kind,
    Operation,
)
from distroml.runtime.script.inside.restore.replay.hooks.placement import on_gpu
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.threads import use_device
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable

_MESSAGES = ("send", "recv", "recv_anysource")

Prepared = tuple[Operation, Callable[[Tensor], object]] | None
"""A collective and the callback that delivers its result, or None if this form is unsupported."""


def covered(prepare: Callable[..., Prepared], name: str = "") -> Callable[..., Any]:
    """Build a recoverable process group method from ``prepare``, which describes the collective.

    Unsupported forms of the call go to torch's own group. ``name`` is torch's name for the method, if that differs.
    """
    name = name or prepare.__name__

    def collective(self: WaitingGroup, *arguments: Any, **named: Any) -> Any:
        def plain() -> Any:
            return self.without_replay(name)(*arguments, **named)

        if self.channel.is_plain:
            return plain()
        _note_device(arguments)
        try:
            prepared = prepare(self, *arguments, **named)
        except (AttributeError, TypeError, ValueError):  # another overload, or invalid input
            prepared = None
        if prepared is None:
            return self.uncovered(name, f"this form of {name}", *arguments, **named)
        options = named.get("opts", arguments[-1] if arguments else None)
        # Torch's options have a negative timeout unless the script gives one.
        if (timeout_s := getattr(options, "timeout", timedelta()).total_seconds()) > 0:
            prepared[0].timeout_s = timeout_s
        return self.channel.submit(*prepared, plain, waits=not getattr(options, "asyncOp", True))

    # Where a collective interrupts a compiled function, as with DDP's buffers, Dynamo would go on to compile our code.
    return torch_compat.never_compiled(collective)


def _note_device(arguments: Sequence[Any]) -> None:
    """Tell the background threads which GPU the script uses, if the first tensor of a collective shows it."""
    first: Any = arguments
    while isinstance(first, (list, tuple)) and first:
        first = first[0]
    if isinstance(first, Tensor):
        use_device(first.device)


class WaitingGroup(DetachableGroup):
    """A process group whose collectives wait for a lost rank's replacement instead of failing.

    Nobody knows yet which front will come when it is made. If that is a marked loop, it goes on as a detachable group.

    Args:
        plain: torch's own group, or None in a process that has joined survivors.
    """

    def __init__(self, channel: Channel, plain: c10d.ProcessGroup | None, names: Names) -> None:
        store = c10d.HashStore() if plain is None else torch_compat.store_of(plain)
        super().__init__(link, (channel.rank, len(channel.members)), store, names)
        self.channel = channel
        if plain is not None:
            self.attach(plain)

    def getBackendName(self) -> str:  # noqa: N802
        return super().getBackendName() if link.is_dry else self.names.backend

    def note_timeout(self, timeout: timedelta) -> None:
        self.timeout, self.channel.timeout_s = timeout, timeout.total_seconds()

    def group_for_batch(self, message: c10d.P2POp) -> c10d.ProcessGroup | None:
        needs_plain_for("batch_isend_irecv")
        return super().group_for_batch(message) if link.has_seen_groups else self.plain

    def shutdown(self) -> None:
        self.channel.drain()
        super().shutdown()

    @torch_compat.never_compiled
    def uncovered(self, name: str, what: str, *arguments: Any, **named: Any) -> Any:
        """Disable recovery in place, and call method ``name`` of torch's own group. ``what`` describes it in the log."""
        needs_plain_for(what)
        if name not in _MESSAGES:
            self.channel.drain()
        return self.without_replay(name)(*arguments, **named)

    def without_replay(self, name: str) -> Any:
        """Return the method ``name`` of torch's own group. It passes the ``link`` if a marked loop may need that."""
        return getattr(super(), name) if link.has_seen_groups else self._of_torch(name)

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        """Run a plain barrier within ``timeout``. It does not name the missing ranks."""
        options = c10d.BarrierOptions()
        if timeout is not None:
            options.timeout = timeout
        self.barrier(options).wait()

    @covered
    def barrier(self, opts: Any = None) -> Prepared:
        return Operation(Kind.BARRIER), lambda result: []

    @covered
    def broadcast(self, tensors: list[Tensor], opts: Any) -> Prepared:
        operation = Operation(Kind.BROADCAST, self._input(tensors), opts.rootRank)
        is_source = opts.rootRank == self.rank() and not session.is_behind
        return operation, lambda result: tensors if is_source else fill(tensors, result)

    @covered
    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Prepared:
        return self._reduction(tensors, opts or c10d.AllreduceOptions(), takes=True)

    @covered
    def reduce(self, tensors: list[Tensor], opts: Any) -> Prepared:
        return self._reduction(tensors, opts, takes=opts.rootRank == self.rank())

    @covered
    def allgather(
        self, outputs: list[list[Tensor]], tensors: list[Tensor], opts: Any = None
    ) -> Prepared:
        (rows,) = outputs
        return self._gathering(rows, tensors, parts=self.size())

    @covered
    def gather(self, outputs: list[list[Tensor]], tensors: list[Tensor], opts: Any) -> Prepared:
        if opts.rootRank != self.rank():
            return Operation(Kind.GATHER, self._input(tensors, self.size())), lambda result: []
        return self._gathering(outputs[0], tensors, parts=self.size())

    def _gathering(self, outputs: list[Tensor], tensors: list[Tensor], parts: int) -> Prepared:
        sent = self._input(tensors, self.size())
        form = sent.dtype, len(sent) * self.size() // parts
        if [(output.dtype, output.numel()) for output in outputs] != [form] * parts:
            return None
        return Operation(Kind.GATHER, sent), lambda result: fill(outputs, result)

    def gathering_into(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Prepared:
        """Prepare an all-gather into one tensor, for which torch has two names."""
        return self._gathering([output], [tensor], parts=1)

    def _reduction(self, tensors: list[Tensor], opts: Any, *, takes: bool) -> Prepared:
        name = opts.reduceOp.op.name
        is_sum = name in ("SUM", "AVG") and all(tensor.is_floating_point() for tensor in tensors)
        sent = self._input(tensors) if is_sum else on_host(tensors)
        if name not in REDUCTIONS or (name == "AVG" and not sent.is_floating_point()):
            return None

        def deliver(result: Tensor) -> list[Tensor]:
            if takes:
                fill(tensors, result)
                if name == "AVG":
                    with torch.inference_mode(tensors[0].is_inference()):
                        tensors[0].data.div_(self.size())
            return tensors

        return Operation(Kind.REDUCE, sent, reduction=name), deliver

    def _input(self, tensors: list[Tensor], copies: int = 1) -> Tensor:
        """Return the flat tensor of a collective whose result has ``copies`` times its size, where it is exchanged."""
        direct = on_gpu(self, tensors, copies)
        return on_host(tensors) if direct is None else direct


def needs_plain_for(what: str) -> None:
    """Disable recovery in place because the script calls ``what``, which only torch's own groups can do."""
    session.needs_plain(NoReplay.UNCOVERED_CALL(function=what))


def on_host(tensors: list[Tensor]) -> Tensor:
    """Return a collective's tensor, flat and in host memory. Raises ``ValueError`` unless it is a list of one dense tensor."""
    if not isinstance(tensors, list) or len(tensors) != 1 or why_not_storable(tensors[0]):
        raise ValueError(tensors)
    flat = tensors[0].detach().cpu().contiguous()
    return flat.as_strided((flat.numel(),), (1,))


def fill(tensors: Sequence[Tensor], result: Tensor) -> Sequence[Tensor]:
    """Copy a collective's result into ``tensors``, split equally among them.

    Like torch's backends, this writes through ``.data``, because DDP broadcasts buffers that autograd has saved.
    """
    if len(result):
        with torch.inference_mode(tensors[0].is_inference()):
            for tensor, part in zip(
                tensors, result.view(tensors[0].dtype).chunk(len(tensors)), strict=True
            ):
                tensor.data.copy_(part.view(tensor.shape))
    if not result.is_cpu:  # another stream owns its memory, and the script may wait on a third
        torch.accelerator.current_stream(result.device).synchronize()
    return tensors


def _uncovered(name: str) -> Callable[..., Any]:
    return lambda self, *arguments, **named: self.uncovered(name, name, *arguments, **named)


def _native_in_replay(name: str, group: WaitingGroup) -> Any:
    """Return an attribute that is torch's own during replay, whose newcomers never get a plain group."""
    return getattr(super(DetachableGroup if link.is_replayed else WaitingGroup, group), name)


def _devices(group: WaitingGroup) -> list[torch.device]:
    """Return the devices of a group's backends. A newcomer has none, and shows only the CPU, if the script's backend serves it.

    Torch checks for the CPU before ``monitored_barrier`` and ``async_save``.
    """
    devices = _native_in_replay(torch_compat.DEVICE_TYPES, group)
    return devices or [device for device in group.devices if device.type == "cpu"]


setattr(WaitingGroup, torch_compat.DEVICE_TYPES, property(_devices))
for _each in (
    *("abort", "get_backend", torch_compat.backend_of.__name__),
    *(torch_compat.start_coalescing.__name__, torch_compat.end_coalescing.__name__),
):
    setattr(WaitingGroup, _each, property(partial(_native_in_replay, _each)))
for _each in ("all_gather_single", torch_compat.FORMER_ALL_GATHER):
    setattr(WaitingGroup, _each, covered(WaitingGroup.gathering_into, _each))
for _each in {*calls.NAMES, *_MESSAGES, "merge_remote_group", "split_group"} - {
    *vars(WaitingGroup)
}:
    setattr(WaitingGroup, _each, _uncovered(_each))
