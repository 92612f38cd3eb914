"""``nvidia-smi`` for an ``Smi``, whose directory is the first argument. It imports little, to start quickly."""

import json
import os
import sys
import time

HANG_S = 120
directory, *arguments = sys.argv[1:]
with open(f"{directory}/host.json") as file:
    host = json.load(file)
driver = int(host["driver"].partition(".")[0])


def marked(name):
    return os.path.exists(f"{directory}/{name}")


def fail(text, code):
    print(text)
    sys.exit(code)


def loss(index):
    address = f"0000:{index + 1:02X}:00.0"
    if driver < 550:
        return f"Unable to determine the device handle for GPU {address}: GPU is lost.  Reboot the system to recover this GPU"
    return f"Unable to determine the device handle for GPU{index}: {address}: Unknown Error"


def values(index, uuid):
    known = {
        "uuid": uuid,
        "index": index,
        "pci.bus_id": f"00000000:{index + 1:02X}:00.0",
        "name": host["model"],
        "memory.total": 16384,
        "memory.used": 1024,
        "utilization.gpu": 50,
        "utilization.memory": 30 * marked(f"busy-{uuid}"),
        "driver_version": host["driver"],
        "ecc.errors.uncorrected.volatile.total": int(
            marked(f"broken-{uuid}") and not marked(f"silent-{uuid}")
        ),
        "mig.mode.current": "[N/A]",
    }
    if driver >= 510:
        known["compute_cap"] = "8.0"
    if driver >= 570:
        known["gpu_recovery_action"] = "Reset" if marked(f"reset-{uuid}") else "None"
    return known


def query(options):
    fields = options["--query-gpu"].split(",")
    for field in fields:
        if field not in values(0, ""):
            fail(f'Field "{field}" is not a valid field to query.\n', 2)
    asked = [one for one in gpus if one[1] in options.get("--id", one[1])]
    lost = [index for index, uuid in asked if marked(f"lost-{uuid}")]
    if lost and driver < 550:
        fail(loss(lost[0]), 15)
    for index, uuid in asked:
        row = values(index, uuid)
        print(loss(index) if index in lost else ", ".join(str(row[field]) for field in fields))


gpus = list(enumerate(host["uuids"]))
if marked("hangs"):
    time.sleep(HANG_S)
if marked("fails"):
    fail("Failed to initialize NVML: Driver/library version mismatch", 18)
if not gpus:
    fail("No devices were found", 6)
if arguments[:1] == ["-q"]:
    print(f"Driver Version      : {host['driver']}\nCUDA Version        : {host['cuda']}")
elif arguments == ["-L"]:
    for index, uuid in gpus:
        print(
            loss(index)
            if marked(f"lost-{uuid}")
            else f"GPU {index}: {host['model']} (UUID: {uuid})"
        )
elif arguments == ["topo", "-m"]:
    print("\t\x1b[4m" + "\t".join(f"GPU{index}" for index, _ in gpus) + "\tCPU Affinity\x1b[0m")
    for index, _ in gpus:
        print(
            f"GPU{index}",
            *(" X " if other == index else "NV12" for other, _ in gpus),
            "0-1",
            sep="\t",
        )
else:
    query(dict(one.split("=", 1) for one in arguments))
