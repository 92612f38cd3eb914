"""``python -m distroml.runtime.accelerators.health.xid_events UUID...``: prints the Xid errors of these GPUs as they happen.

``nvidia-smi`` has no query for them and the kernel's log needs privileges, but NVML tells any user. It is loaded in a process of
its own, since a sick driver blocks its callers. Each line is ``UUID NUMBER``, or ``UUID`` and why that GPU cannot be watched.
The process ends when its standard input is closed, and so with its agent.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
from collections.abc import Sequence
from typing import Final

LIBRARY: Final = "libnvidia-ml.so.1"
XID_EVENTS: Final = 0x8
"""``nvmlEventTypeXidCriticalError``."""
WAIT_MS: Final = 5000
_SUCCESS, _TIMEOUT = 0, 10


class _Event(ctypes.Structure):
    """``nvmlEventData_t``."""

    _fields_ = (
        ("device", ctypes.c_void_p),
        ("type", ctypes.c_ulonglong),
        ("data", ctypes.c_ulonglong),
        ("gpu_instance", ctypes.c_uint),
        ("compute_instance", ctypes.c_uint),
    )


def main() -> None:
    """The process."""
    threading.Thread(target=_end_with_the_agent, daemon=True).start()
    uuids = sys.argv[1:]
    try:
        _follow(ctypes.CDLL(LIBRARY), uuids)
    except (OSError, AttributeError) as error:
        for uuid in uuids:
            print(uuid, error, flush=True)
    os._exit(0)


def _end_with_the_agent() -> None:
    os.read(0, 1)
    os._exit(0)


def _follow(nvml: ctypes.CDLL, uuids: Sequence[str]) -> None:
    nvml.nvmlErrorString.restype = ctypes.c_char_p

    def call(name: str, *arguments: object) -> None:
        if code := getattr(nvml, name)(*arguments):
            raise OSError(f"{name}: {nvml.nvmlErrorString(code).decode()}")

    events, watched = ctypes.c_void_p(), {}
    call("nvmlInit_v2")
    call("nvmlEventSetCreate", ctypes.byref(events))
    for uuid in uuids:
        device = ctypes.c_void_p()
        try:
            call("nvmlDeviceGetHandleByUUID", uuid.encode(), ctypes.byref(device))
            call("nvmlDeviceRegisterEvents", device, ctypes.c_ulonglong(XID_EVENTS), events)
            watched[device.value] = uuid
        except OSError as error:
            print(uuid, error, flush=True)
    while watched:
        event = _Event()
        code = nvml.nvmlEventSetWait_v2(events, ctypes.byref(event), ctypes.c_uint(WAIT_MS))
        if code == _SUCCESS and event.type == XID_EVENTS and event.device in watched:
            print(watched[event.device], event.data, flush=True)
        elif code not in (_SUCCESS, _TIMEOUT):
            time.sleep(WAIT_MS / 1000)  # it returns at once while any GPU is lost


if __name__ == "__main__":
    main()
