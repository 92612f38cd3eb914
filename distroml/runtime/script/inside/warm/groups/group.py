"""The process group that DDP, FSDP2 and device meshes hold for the life of the process, while torch's own is replaced."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final, Protocol

import torch
import torch.distributed as c10d
from torch.distributed import distributed_c10d

from distroml.runtime.script.inside.shared import group_tables
from distroml.runtime.script.inside.warm.groups import calls
from distroml.runtime.script.inside.warm.groups.calls import Call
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
    def give_up(self, reason: str) -> None: ...
    def shut_down(self, group: DetachableGroup) -> None: ...


class DetachableGroup(c10d.ProcessGroup):
    """A process group that passes its calls on to torch's own, or answers them with stand-ins while it is detached.

    Args:
        place: this process's rank in the group, and the group's size.
        names: the backend that the script has asked for, and the name and the description of the group.
    """

    def __init__(
        self,
        switch: Switch,
        place: tuple[int, int],
        store: c10d.Store,
        names: tuple[str, str, str],
        timeout: timedelta,
    ) -> None:
        try:  # native code assumes that each group has a store
            super().__init__(store, *place)
        except TypeError:  # before torch 2.14, a subclass cannot have one
            super().__init__(*place)
        self._switch, self.timeout = switch, timeout
        self.backend, self._name, self._description = names
        self.plain: c10d.ProcessGroup | None = None
        """Torch's own group of the latest generation; None in a rehearsal."""
        config = distributed_c10d.BackendConfig(c10d.Backend(self.backend))
        self.devices = [*map(torch.device, config.get_device_backend_map())]

    def attach(self, plain: c10d.ProcessGroup) -> None:
        self.plain = plain
        group_tables.adopt_backends(self, plain)

    def getBackendName(self) -> str:  # noqa: N802
        # With the name of a torch backend, DDP's logger would try to look that backend up.
        return "distroml" if self.plain is None else self.plain.name()

    @property
    def group_name(self) -> Any:
        return self._name

    @property
    def group_desc(self) -> str:
        return self._description

    def get_group_store(self) -> c10d.Store:
        return torch_compat.known_groups.pg_map[self][1]

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout
        if self.plain is not None:
            self.plain.set_timeout(timeout)

    def shutdown(self) -> None:
        self._switch.shut_down(self)

    def abort(self) -> None:
        self._switch.give_up("it aborts a process group")
        if self.plain is not None:
            self.plain.abort()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def monitored_barrier(self, *arguments: Any, **named: Any) -> None:
        call = Call(self._name, self.rank(), "barrier", ())
        self._switch.run(call, lambda: self._of_torch("monitored_barrier")(*arguments, **named))

    def backend_for(self, device: torch.device) -> Any:
        if self.plain is None:
            raise RuntimeError("a process group has no backend while its script rehearses")
        return torch_compat.backend_of(self.plain, device)

    def _of_torch(self, name: str) -> Any:
        return getattr(self.plain, name)


def _collective(name: str) -> Callable[..., Any]:
    def collective(self: DetachableGroup, *arguments: Any, **named: Any) -> Any:
        call = Call(self._name, self.rank(), name, (*arguments, *named.values()))
        return self._switch.run(call, lambda: self._of_torch(name)(*arguments, **named))

    return collective


def _uncovered(name: str) -> Callable[..., Any]:
    def uncovered(self: DetachableGroup, *arguments: Any, **named: Any) -> Any:
        self._switch.needs_others(f"{name.lstrip('_')} of torch.distributed")
        return self._of_torch(name)(*arguments, **named)

    return uncovered


for _each in filter(partial(hasattr, c10d.ProcessGroup), (*calls.NAMES, *_OF_TORCH)):
    # Where a collective interrupts a compiled function, Dynamo would go on to compile our code.
    _method = (_uncovered if _each in _OF_TORCH else _collective)(_each)
    setattr(DetachableGroup, _each, torch.compiler.disable(_method))
for _each in filter(
    partial(hasattr, c10d.ProcessGroup), (torch_compat.backend_of.__name__, "get_backend")
):
    setattr(DetachableGroup, _each, DetachableGroup.backend_for)
setattr(DetachableGroup, torch_compat.DEVICE_TYPES, property(lambda group: group.devices))
