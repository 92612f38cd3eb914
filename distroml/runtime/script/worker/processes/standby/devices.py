"""Tells from outside whether a script uses an accelerator, which a rehearsal would have to share with it."""

from __future__ import annotations

import re
from pathlib import Path

from distroml.common.host.process_tree import read_proc

ACCELERATORS = (
    "/dev/nvidiactl",
    "/dev/kfd",
    "/dev/dxg",
    "/dev/dri/renderD128",
    "/dev/accel",
    "/dev/accel0",
    "/dev/neuron0",
    "/dev/davinci0",
)
"""The device files that show that a host has one."""
_MAPPED = re.compile(rb" /dev/(nvidia-uvm|kfd|accel|neuron|davinci)")
"""The device files that a process maps into its memory when it sets an accelerator up."""


def uses_accelerator(pid: int) -> bool:
    """Return whether a process is known to use an accelerator. If this misses one, the sandbox refuses its use."""
    return bool(_MAPPED.search(read_proc(Path(f"/proc/{pid}/maps"))))
