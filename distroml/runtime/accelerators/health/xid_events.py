"""A program that prints Xid errors as they occur, for GPUs given as ``UUID[@BUS_ID]`` arguments.

``nvidia-smi`` cannot query them and the kernel log needs privileges, but NVML reports them to any user. NVML gets a
separate process, since a faulty driver blocks its callers. Each output line is ``UUID NUMBER``, or ``UUID`` and the
reason why that GPU cannot be watched. The process exits when its standard input closes, so it never outlives its agent.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Mapping
from typing import Final

from distroml.runtime.accelerators.health.nvml import NvmlUnavailable, start_nvml

WAIT_MS: Final = 5000


def main() -> None:
    """Print the errors of the GPUs that the command line names."""
    threading.Thread(target=_end_with_the_agent, daemon=True).start()
    bus_ids = {uuid: bus_id for uuid, _, bus_id in (arg.partition("@") for arg in sys.argv[1:])}
    try:
        _follow(bus_ids)
    except NvmlUnavailable as error:
        for uuid in bus_ids:
            print(uuid, error, flush=True)
    os._exit(0)


def _end_with_the_agent() -> None:
    os.read(0, 1)
    os._exit(0)


def _follow(bus_ids: Mapping[str, str]) -> None:
    nvml = start_nvml()
    try:
        events = nvml.nvmlEventSetCreate()
    except nvml.NVMLError as error:
        raise NvmlUnavailable(f"NVML has no events: {error}") from error
    # Keyed by handle, because a GPU that has fallen off the bus no longer reports its UUID.
    watched: dict[bytes, str] = {}
    for uuid, bus_id in bus_ids.items():
        try:
            # A search for a UUID may open other GPUs too, which then cannot be reset.
            if bus_id:
                device = nvml.nvmlDeviceGetHandleByPciBusId(bus_id.encode())
            else:
                device = nvml.nvmlDeviceGetHandleByUUID(uuid.encode())
            nvml.nvmlDeviceRegisterEvents(device, nvml.nvmlEventTypeXidCriticalError, events)
            watched[bytes(device)] = uuid
        except nvml.NVMLError as error:
            print(uuid, f"NVML has no events for it: {error}", flush=True)
    while watched:
        try:
            event = nvml.nvmlEventSetWait_v2(events, WAIT_MS)
        except nvml.NVMLError as error:
            if error.value == nvml.NVML_ERROR_FUNCTION_NOT_FOUND:
                raise NvmlUnavailable("the driver is too old for NVML's events") from error
            if error.value != nvml.NVML_ERROR_TIMEOUT:
                time.sleep(WAIT_MS / 1000)  # it returns at once while any GPU is lost
            continue
        is_xid = event.eventType == nvml.nvmlEventTypeXidCriticalError
        if is_xid and bytes(event.device) in watched:
            print(watched[bytes(event.device)], event.eventData, flush=True)


if __name__ == "__main__":
    main()
