"""The variables that NCCL reads once per process, so that a script's own communicator fixes them for DistroML's too.

They are set just before the first communicator. A script that falls back without having made one runs as under torchrun.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cache

import torch
import torch.distributed as c10d

from distroml.runtime.accelerators.interfaces import nccl_file_variables
from distroml.runtime.accelerators.vendors import NVLS, Vendor
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.groups.worker_link import place_in_environment
from distroml.runtime.training.communication.device import vendor


def prepare(backend: str, device_id: torch.device | None) -> None:
    """Prepare the environment for a new group of the script. With a ``device_id``, torch connects that group at once."""
    device = torch.accelerator.current_accelerator()
    if device is None or not vendor(device).is_nonblocking:
        return
    backends = c10d.BackendConfig(c10d.Backend(backend)).get_device_backend_map()
    if backends.get(device.type) != c10d.get_default_backend_for_device(device):
        return
    _adopt_users_choices(device)
    if device_id is not None:
        vendor(device).set_defaults(os.environ, "NCCL_")


@cache
def _adopt_users_choices(device: torch.device) -> None:
    """Keep the defaults from overriding NCCL's configuration files, and say which choices concern a recovery."""
    maker, in_files = vendor(device), nccl_file_variables()
    for name in in_files.keys() & maker.defaults.keys():
        os.environ.setdefault(name, in_files[name])
    if place_in_environment()[0] == 0:
        for remark in remarks_on(os.environ, maker):
            say(f"distroml: {remark}")


def remarks_on(environ: Mapping[str, str], maker: Vendor) -> list[str]:
    """Return a sentence for each of the user's variables that recovery in place ignores, or that endangers it."""
    remarks = [
        f"recovery in place ignores {name}={environ[name]}, since it could not abort a blocking communicator"
        for name in maker.unset
        if environ.get(name, "0") != "0"
    ]
    if environ.get(NVLS, "0") != "0":
        remarks.append(
            f"with {NVLS}={environ[NVLS]}, the survivors of a failure may be unable to connect again, so that all "
            "ranks restart; leave it unset for recovery in place"
        )
    return remarks
