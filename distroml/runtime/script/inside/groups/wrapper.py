"""The base of the process groups that a script gets in place of torch's own, which is called the plain group."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as c10d

from distroml.runtime.training import torch_compat


class Names(NamedTuple):
    """The backend that the script has asked for, and what torch calls the group."""

    backend: str
    name: str
    description: str


class GroupWrapper(c10d.ProcessGroup):
    """A process group that lasts longer than the plain one beneath it. Subclasses define its collectives.

    Args:
        place: this process's rank in the group, and the group's size.
    """

    bound_device_id: torch.device | None

    def __init__(self, place: tuple[int, int], store: c10d.Store, names: Names) -> None:
        try:  # native code, such as that of symmetric memory, assumes that each group has a store
            super().__init__(store, *place)
        except TypeError:  # before torch 2.14, a subclass cannot have one
            super().__init__(*place)
        self.names = names
        self.plain: c10d.ProcessGroup | None = None
        """Torch's own group, or None in a process that has made the group without the other ranks."""

    def attach(self, plain: c10d.ProcessGroup) -> None:
        """Put ``plain`` beneath this group. Native code that looks up a backend always finds the first one's."""
        is_first, self.plain = self.plain is None, plain
        if not is_first:
            return
        # Torch gives each backend its group's device.
        bound, self.bound_device_id = self.bound_device_id, plain.bound_device_id
        # A group holds one backend of each kind, and the last one here becomes its default.
        for device in sorted(torch_compat.devices_of(plain), key=lambda each: each.type != "cpu"):
            native = torch_compat.backend_of(plain, device)
            kind = c10d.Backend.backend_type_map.get(native.name(), self.BackendType.CUSTOM)
            torch_compat.set_backend(self, device, kind, native)
        self.bound_device_id = bound

    @property
    def group_name(self) -> Any:
        return self.names.name

    @property
    def group_desc(self) -> str:
        return self.names.description

    def get_group_store(self) -> c10d.Store:
        return torch_compat.known_groups.pg_map[self][1]

    def set_timeout(self, timeout: timedelta) -> None:
        self.note_timeout(timeout)
        if self.plain is not None:
            self.plain.set_timeout(timeout)

    def note_timeout(self, timeout: timedelta) -> None:
        """Remember the timeout that the script wants, without telling the plain group."""
        raise NotImplementedError

    def group_for_batch(self, message: c10d.P2POp) -> c10d.ProcessGroup | None:
        """Return the group through which a message of ``batch_isend_irecv`` must go."""
        raise NotImplementedError
