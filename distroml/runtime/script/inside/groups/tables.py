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
