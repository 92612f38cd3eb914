"""Hooks that make ``torch.distributed`` hand a script a ``GroupWrapper`` for each group that it makes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any, Final

import torch.distributed as c10d
from torch.distributed import distributed_c10d

from distroml.runtime.script.inside.groups import tables
from distroml.runtime.script.inside.groups.plain import plain_groups
from distroml.runtime.script.inside.groups.wrapper import GroupWrapper, Names
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.training import torch_compat

_OPTIONS: Final = "backend_options"

Made = tuple[Any, Any]
"""A new group and its store, or what torch gives a rank that is not a member."""


@dataclasses.dataclass(frozen=True)
class NewGroup:
    """A call of the function through which torch makes every process group."""

    function: Callable[..., Made]
    size: int
    rank: int
    members: list[int]
    """The global ranks; empty for the default group."""
    backend: str
    store: c10d.Store
    name: Any
    more: tuple[Any, ...]
    named: dict[str, Any]

    @property
    def names(self) -> Names:
        return Names(str(self.backend), self.name, self.named.get("group_desc") or "undefined")

    @property
    def options(self) -> Any:
        """The options that the script has given for the backend, or None."""
        return self.named.get(_OPTIONS)

    @property
    def timeout(self) -> timedelta:
        timeout: timedelta = self.named["timeout"]
        return timeout

    def with_timeout(self, timeout: timedelta) -> NewGroup:
        return dataclasses.replace(self, named=self.named | {"timeout": timeout})

    def with_options(self, options: Any) -> NewGroup:
        return dataclasses.replace(self, named=self.named | {_OPTIONS: options})

    def plain(self, store: c10d.Store | None = None, **changes: Any) -> Made:
        """Let torch make its own group, together with the other ranks."""
        store = self.store if store is None else store
        arguments = self.size, self.rank, self.members, self.backend, store, self.name
        return self.function(*arguments, *self.more, **self.named | changes)

    def wrapped(
        self,
        guard: AbstractContextManager[bool],
        make_wrapper: Callable[[c10d.ProcessGroup | None, c10d.Store], GroupWrapper],
    ) -> Made:
        """Make the group as a wrapper.

        Args:
            guard: is held while the plain group is made, and yields whether the other ranks are there for that.
        """
        with guard as has_plain:
            if has_plain:
                plain, store = self.plain()
                if isinstance(plain, GroupWrapper) or plain == c10d.GroupMember.NON_GROUP_MEMBER:
                    return plain, store
                tables.unregister(plain)
                plain_groups.add(plain)
            elif self.members and c10d.get_rank() not in self.members:
                return c10d.GroupMember.NON_GROUP_MEMBER, None
            else:
                plain, store = None, c10d.PrefixStore(f"{self.name}/", self.store)
        group = make_wrapper(plain, store)
        group.note_timeout(self.timeout)
        if self.named.get("device_id") is not None:
            group.bound_device_id = self.named["device_id"]
        self.register(group, store)
        return group, store

    def register(self, group: GroupWrapper, store: c10d.Store) -> None:
        tables.register(group, self.backend, store, self.named.get("pg_tag"))


def install(make: Callable[[NewGroup], Made]) -> None:
    """Let ``make`` decide about each new process group from now on."""

    def new_group(function: Callable[..., Made], /, *arguments: Any, **named: Any) -> Made:
        size, rank, members, backend, store, name, *more = arguments
        return make(NewGroup(function, size, rank, members, backend, store, name, (*more,), named))

    MEMORY.steer(distributed_c10d, torch_compat.NEW_GROUP, new_group)
    if torch_compat.set_timeout is not None:
        MEMORY.steer(distributed_c10d, torch_compat.set_timeout.__name__, _set_timeout)
    MEMORY.steer(distributed_c10d, "batch_isend_irecv", _batch_isend_irecv)
    MEMORY.replace(c10d, "batch_isend_irecv", distributed_c10d.batch_isend_irecv)


def _set_timeout(
    change: Callable[..., None], /, timeout: timedelta, group: c10d.ProcessGroup | None = None
) -> None:
    if isinstance(group := group or c10d.group.WORLD, GroupWrapper):
        group.note_timeout(timeout)
        if group.plain is None:
            return
    change(timeout, group)


def _batch_isend_irecv(start: Callable[..., Any], /, p2p_op_list: Any) -> Any:
    """Start a batch of messages in the groups that their wrappers name.

    Before 2.14, torch batches only for a group of exactly its own class. One by one, NCCL's messages in a ring deadlock.
    """
    is_batch = isinstance(p2p_op_list, list) and all(
        isinstance(message, c10d.P2POp) for message in p2p_op_list
    )
    return start(list(map(_redirected, p2p_op_list)) if is_batch else p2p_op_list)


def _redirected(message: c10d.P2POp) -> c10d.P2POp:
    if not isinstance(message.group, GroupWrapper):
        return message
    copy = object.__new__(type(message))  # its constructor accepts only a registered group
    vars(copy).update(vars(message), group=message.group.group_for_batch(message))
    return copy
