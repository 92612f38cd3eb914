"""Enters DistroML's process groups into c10d's tables, in place of torch's own."""

from __future__ import annotations

import torch.distributed as c10d
from torch.distributed import distributed_c10d

from distroml.runtime.training import torch_compat


def register(group: c10d.ProcessGroup, backend: str, store: c10d.Store, tag: str | None) -> None:
    """Enter a group into c10d's tables, as torch does with those that it makes."""
    known, name = torch_compat.known_groups, group.group_name
    torch_compat.register_group(name, group)
    known.pg_names[group] = name
    known.pg_map[group] = backend, store
    known.pg_backend_config[group] = str(distributed_c10d.BackendConfig(c10d.Backend(backend)))
    tags = [f"user:{tag}"] if tag else [f"ptd:{name}", ""]
    known.pg_to_tag[group] = tags[0]
    for group_tag in tags:
        known.tags_to_pg.setdefault(group_tag, []).append(group)


def unregister(group: c10d.ProcessGroup) -> None:
    """Remove a group from c10d's tables. Unlike ``destroy_process_group``, this does not shut it down."""
    known = torch_compat.known_groups
    torch_compat.unregister_group(known.pg_names.pop(group))
    for table in (known.pg_map, known.pg_backend_config, known.pg_to_tag):
        del table[group]
    for groups in known.tags_to_pg.values():
        groups[:] = [other for other in groups if other is not group]


def adopt_backends(group: c10d.ProcessGroup, plain: c10d.ProcessGroup) -> None:
    """Give ``group`` the backends of torch's own group, for native code that looks them up. Only the first call counts."""
    # A group holds one backend of each kind, and the last one here becomes its default.
    for device in sorted(torch_compat.devices_of(plain), key=lambda device: device.type != "cpu"):
        native = torch_compat.backend_of(plain, device)
        kind = c10d.Backend.backend_type_map.get(native.name(), group.BackendType.CUSTOM)
        torch_compat.set_backend(group, device, kind, native)


def in_group(message: c10d.P2POp, plain: c10d.ProcessGroup | None) -> c10d.P2POp:
    """Return a copy of a message for ``batch_isend_irecv`` that goes through a group which c10d does not list."""
    copy = object.__new__(type(message))  # its constructor accepts only a registered group
    vars(copy).update(vars(message), group=plain)
    return copy
