"""Resolution of ``--nproc-per-node`` to a number of ranks."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Final

from distroml.errors import InvalidSpec

_ASK_TORCH: Final = """
import os, sys
from torch.distributed.run import determine_local_world_size
print("", determine_local_world_size(sys.argv[1]), flush=True)
os._exit(0)
"""


def count_ranks(wanted: int | str) -> int:
    """Return the number of ranks for ``--nproc-per-node``, which is a number or a device type such as "gpu".

    The user's torch counts the devices, since each release and vendor does so differently. It runs in a subprocess, so
    that the launcher holds neither its memory nor a device.

    Raises:
        InvalidSpec: there are no such devices.
    """
    if isinstance(wanted, int):
        return wanted
    result = subprocess.run(
        [sys.executable, "-P", "-c", _ASK_TORCH, wanted],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    if result.returncode != 0:
        why = os.fsdecode(result.stderr).strip().rpartition("\n")[2].rstrip(".")
        raise InvalidSpec(f"--nproc-per-node {wanted}: {why}. Give a number instead.")
    return int(result.stdout.split()[-1])
