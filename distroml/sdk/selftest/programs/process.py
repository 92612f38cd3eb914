"""Helpers with which the self-test's programs choose a device, measure their process, print records and kill
themselves.
"""

from __future__ import annotations

import hashlib
import json
import os
import resource
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as c10d
from torch import Tensor

MARK = "selftest-record "
CPU = torch.device("cpu")


def record(kind: str, **values: object) -> None:
    """Print a record for the client, in a single write so that the line is not interleaved."""
    sys.stdout.write(f"\n{MARK}{json.dumps({'kind': kind, **values})}\n")
    sys.stdout.flush()


def read(path: str) -> str:
    """Return a file's text, or "" if it is unreadable, as in a sandbox."""
    try:
        return Path(path).read_text()
    except OSError:
        return ""


def machine() -> str:
    """Return an identifier of this host that is the same in all its containers."""
    return read("/proc/sys/kernel/random/boot_id").strip() or os.uname().nodename


def die() -> None:
    """Kill this process with SIGKILL, as the kernel's out-of-memory killer would."""
    os.kill(os.getpid(), signal.SIGKILL)


def script_device(wanted: str) -> torch.device:
    """Select and return this rank's ``cpu`` or ``gpu`` device, with the deterministic kernels that an adapter gets."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.set_num_threads(1)
    torch.use_deterministic_algorithms(True)
    torch.utils.deterministic.fill_uninitialized_memory = False
    if wanted == "cpu":
        return CPU
    kind = torch.accelerator.current_accelerator(check_available=True)
    if kind is None:
        raise RuntimeError(f"torch {torch.__version__} finds no GPU")
    device = torch.device(kind.type, int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device)
    return device


def connect(device: torch.device) -> None:
    """Initialize torch's default process group."""
    c10d.init_process_group(c10d.get_default_backend_for_device(device))


def finish(device: torch.device) -> None:
    """Wait for the work that is queued on the device."""
    if device != CPU:
        torch.accelerator.synchronize()


def digest(tensors: Iterable[Tensor]) -> str:
    hashed = hashlib.sha256()
    for tensor in tensors:
        hashed.update(tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy())
    return hashed.hexdigest()[:16]


def _allocator(device: torch.device) -> Any:
    """Return the torch module with a GPU's memory statistics. In torch 2.8 it is vendor-specific."""
    is_generic = hasattr(torch.accelerator, "memory_allocated")
    return torch.accelerator if is_generic else torch.get_device_module(device)


def peak_bytes(device: torch.device) -> int:
    """Return the peak memory of torch's tensors on a GPU or, on the CPU, of the whole process."""
    if device != CPU:
        return int(_allocator(device).max_memory_allocated())
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def holdings(device: torch.device) -> dict[str, int]:
    """Measure the resources that would grow if recoveries leaked: memory, open files and threads."""
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    held = {
        "host_bytes": resident_pages * resource.getpagesize(),
        "files": len(os.listdir("/proc/self/fd")),
        "threads": len(os.listdir("/proc/self/task")),
    }
    if device != CPU:
        held["tensor_bytes"] = _allocator(device).memory_allocated()
        # NCCL's buffers are not torch's, so only the driver counts them.
        if ask := getattr(torch.get_device_module(device), "mem_get_info", None):
            free, total = ask(device)
            held["gpu_bytes"] = total - free
    return held


def stopwatch() -> Callable[[bool, torch.device], None]:
    """Return a step timer, which must be called at the start of each step.

    At the last step, the timer prints a record with the peak memory and the median step time of the run's second half.
    """
    starts: list[float] = []

    def lap(is_last: bool, device: torch.device) -> None:
        starts.append(time.perf_counter())
        if is_last and len(starts) > 2:
            steps = [starts[at] - starts[at - 1] for at in range(len(starts) // 2, len(starts))]
            record("speed", step_s=statistics.median(steps), peak_bytes=peak_bytes(device))

    return lap
