"""A mock of ``nvidia-smi``: ``nvidia_smi.py LOST_FILE ADDRESS GPUS ARGUMENT...``. Its GPUs are gone once the file exists."""

from __future__ import annotations

import os
import sys
import zlib


def main(lost_file: str, address: str, count: str, query: str = "", *_: str) -> int:
    if os.path.exists(lost_file):
        print("Unable to determine the device handle for GPU0: 0000:10:00.0: Unknown Error")
        return 255
    for index in range(int(count)):
        gpu = {
            "index": str(index),
            "uuid": f"GPU-{zlib.crc32(address.encode()):08x}-0000-0000-0000-{index:012}",
            "name": "Chaos GPU",
            "pci.bus_id": f"00000000:1{index}:00.0",
            "memory.total": "40960",
            "compute_cap": "8.0",
            "driver_version": "570.86.15",
            "mig.mode.current": "Disabled",
            "gpu_recovery_action": "None",
        }
        if query == "-L":
            print(f"GPU {index}: {gpu['name']} (UUID: {gpu['uuid']})")
        elif query.startswith("--query-gpu="):
            fields = query.removeprefix("--query-gpu=").split(",")
            print(", ".join(gpu.get(field, "0") for field in fields))
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
