"""The process group that DDP, FSDP2 and device meshes hold for the life of the process, while torch's own is replaced."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final, NoReturn, Protocol

import torch
import torch.distributed as c10d
from torch.distributed import distributed_c10d

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside.groups.detachable import batches, calls
from distroml.runtime.script.inside.groups.detachable.calls import Call
from distroml.runtime.script.inside.groups.wrapper import GroupWrapper, Names
from distroml.runtime.training import torch_compat

_OF_TORCH: Final = (
    *("recv_anysource", "split_group", "merge_remote_group"),
    *(torch_compat.start_coalescing.__name__, torch_compat.end_coalescing.__name__),
)
"""The methods whose results have no stand-in."""


class Switch(Protocol):
    """What decides whether a call reaches the other ranks."""

    def run(self, call: Call, start: Callable[[], Any]) -> Any: ...
    def needs_others(self, what: str) -> None: ...
    def give_up(self, obstacle: Obstacle) -> None: ...
    def shut_down(self, group: DetachableGroup) -> None: ...


class _NoBackend:
    """A rehearsal's backend. After each hit in its cache, Inductor looks up all backends, to find those of NCCL."""

    def __getattr__(self, name: str) -> NoReturn:
        # With an AttributeError, a script that asks ``hasattr`` would set itself up otherwise than its rank.
        raise RuntimeError("a process group has no backend while its script rehearses")


class DetachableGroup(GroupWrapper):
    """A process group that passes its calls on to torch's own, or answers them with stand-ins while it is detached."""

    timeout: timedelta
    """The timeout for the plain group of the next generation."""
    is_nonblocking = False
    """Whether DistroML has given the plain group a nonblocking communicator of NCCL."""

    def __init__(
        self, switch: Switch, place: tuple[int, int], store: c10d.Store, names: Names
    ) -> None:
        super().__init__(place, store, names)
        self._switch = switch
        config = distributed_c10d.BackendConfig(c10d.Backend(names.backend))
        self.devices = [*map(torch.device, config.get_device_backend_map())]

    def getBackendName(self) -> str:  # noqa: N802
        # With the name of a torch backend, DDP's logger would try to look that backend up.
        return "distroml" if self.plain is None else self.plain.name()

    def note_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout

    def group_for_batch(self, message: c10d.P2POp) -> c10d.ProcessGroup | None:
        if message.tensor.is_cpu:  # Gloo sends them one by one anyway
            return self
        self._switch.needs_others("batch_isend_irecv of torch.distributed")
        return self.plain

    def shutdown(self) -> None:
        self._switch.shut_down(self)

    def abort(self) -> None:
        self._switch.give_up(NotWarm.ABORTS_GROUP())
        if self.plain is not None:
            self.plain.abort()

    @torch_compat.never_compiled
    def monitored_barrier(self, *arguments: Any, **named: Any) -> None:
        call = Call(self.names.name, self.rank(), "barrier", ())
        self._switch.run(call, lambda: self._of_torch("monitored_barrier")(*arguments, **named))

    def backend_for(self, device: torch.device) -> Any:
        return _NoBackend() if self.plain is None else torch_compat.backend_of(self.plain, device)

    def _of_torch(self, name: str) -> Any:
        return getattr(self.plain, name)


def _collective(name: str) -> Callable[..., Any]:
    def collective(self: DetachableGroup, *arguments: Any, **named: Any) -> Any:
        call = Call(self.names.name, self.rank(), name, (*arguments, *named.values()))
        return self._switch.run(call, lambda: start(self, call, arguments, named))

    def start(self: DetachableGroup, call: Call, arguments: Any, named: dict[str, Any]) -> Any:
        batch = name in batches.NAMES and self.is_nonblocking and batches.of(call, self.size())
        if batch and self.plain is not None:
            return batches.start(self.plain, batch, call.arguments[-1])
        return self._of_torch(name)(*arguments, **named)

    return collective


def _uncovered(name: str) -> Callable[..., Any]:
    def uncovered(self: DetachableGroup, *arguments: Any, **named: Any) -> Any:
        self._switch.needs_others(f"{name.lstrip('_')} of torch.distributed")
        return self._of_torch(name)(*arguments, **named)

    return uncovered


for _each in filter(partial(hasattr, c10d.ProcessGroup), (*calls.NAMES, *_OF_TORCH)):
    # Where a collective interrupts a compiled function, Dynamo would go on to compile our code.
    _method = (_uncovered if _each in _OF_TORCH else _collective)(_each)
    setattr(DetachableGroup, _each, torch_compat.never_compiled(_method))
for _each in filter(
    partial(hasattr, c10d.ProcessGroup), (torch_compat.backend_of.__name__, "get_backend")
):
    setattr(DetachableGroup, _each, DetachableGroup.backend_for)
setattr(DetachableGroup, torch_compat.DEVICE_TYPES, property(lambda group: group.devices))
