"""Where a worker computes: on the host's processor, or with ``backend: nccl`` on a GPU that nobody else has.

A GPU is claimed by a lock on a file of its name, which the kernel lets go of with the process, however that ends. So
nobody has to keep account of GPUs, and the workers of several agents on one host do not take each other's. Nothing here
runs before the worker was forked: CUDA does not survive a fork.
"""

from __future__ import annotations

import contextlib
import copy
import fcntl
import os
import tempfile
import time
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as c10d

from distroml.errors import DistroMLError, InvalidSpec

CPU = torch.device("cpu")
NCCL = "nccl"
DRIVER = Path("/dev/nvidiactl")
CLAIM_TIMEOUT_S = 30.0
"""A process that was killed keeps its GPU for as long as the driver needs to clean up."""
CLAIM_POLL_S = 0.05
FINISH_POLL_S = 0.0001
_CUBLAS = ("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
"""Equal bits from the same cuBLAS calls (its documentation, "Results reproducibility"); users may choose another one."""
_ENVIRONMENT = {
    # A collective that fails ends a generation, not the process, and no watchdog of torch's decides about either. That
    # is so whatever the node was started with: images and job scripts for other runtimes set these.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}


def prepare_device(backend: str) -> torch.device:
    """The device of this process from now on.

    Raises:
        InvalidSpec: the node is not made for GPUs, so that trying again cannot help.
        DistroMLError: its GPUs do not answer, or none is free.
    """
    if backend != NCCL:
        return CPU
    gpus, has_nccl = torch.cuda.device_count(), c10d.is_nccl_available()
    if not torch.cuda.is_available() or not has_nccl:
        kind = DistroMLError if has_nccl and DRIVER.exists() else InvalidSpec
        raise kind(
            "resources.gpus_per_worker is 1 or distributed.backend is nccl, and on this node torch "
            f"{torch.__version__} finds {gpus} GPUs and has {'' if has_nccl else 'no '}NCCL; start the node "
            "without slots, install a CUDA build of torch there, or leave out both fields."
        )
    settle_environment(os.environ)
    names = [str(torch.cuda.get_device_properties(i).uuid) for i in range(gpus)]
    directory = Path(tempfile.gettempdir()) / f"distroml-gpus-{os.getuid()}"
    device = torch.device("cuda", claim(directory, names))
    torch.cuda.set_device(device)
    torch.backends.cudnn.benchmark = False  # or it chooses algorithms by how long they take
    return device


@cache
def gpu_uuid(device: torch.device) -> str:
    """As ``nvidia-smi -L`` prints it; empty if the device is no GPU."""
    return f"GPU-{torch.cuda.get_device_properties(device).uuid}" if device.type == "cuda" else ""


def settle_environment(environ: MutableMapping[str, str]) -> None:
    """Set what libraries read when they first use a GPU."""
    environ.setdefault(*_CUBLAS)
    environ.update(_ENVIRONMENT)


def claim(directory: Path, names: Sequence[str], timeout_s: float = CLAIM_TIMEOUT_S) -> int:
    """Claim the first of ``names`` that no other process holds, until this one ends, and return its
    index.

    Raises:
        DistroMLError: none became free in time.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    ends_s = time.monotonic() + timeout_s
    while True:
        for place, name in enumerate(names):
            if _lock(directory / f"{name}.lock"):
                return place
        if time.monotonic() >= ends_s:
            raise DistroMLError(
                f"All {len(names)} GPUs of this node have been taken by other workers for {timeout_s:g} s; "
                "start the node with as many slots as it has GPUs (--slots)."
            )
        time.sleep(CLAIM_POLL_S)


def _lock(path: Path) -> bool:
    """The file may be another user's: isolated workers of all projects see the same directory."""
    with contextlib.suppress(FileExistsError):
        path.touch(exist_ok=False)
        path.chmod(0o666)
    try:
        file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    except PermissionError:  # its maker is about to take it
        return False
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(file)
        return False
    return True  # the descriptor stays open, and the lock with it


def moved(batch: Any, device: torch.device) -> Any:
    """Move everything movable in ``batch`` to ``device``, through tuples, lists and mappings of any
    depth."""
    if device == CPU:
        return batch
    if callable(getattr(batch, "to", None)):  # tensors, packed sequences, graphs, encodings
        return batch.to(device)
    if isinstance(batch, Mapping):
        there = {key: moved(value, device) for key, value in batch.items()}
        if not isinstance(batch, MutableMapping):
            return there
        like = copy.copy(batch)
        for key, value in there.items():  # ``update`` may mean something else
            like[key] = value
        return like
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(moved(value, device) for value in batch))
    if isinstance(batch, (tuple, list)):
        return type(batch)(moved(value, device) for value in batch)
    return batch


class Stream:
    """Where exchanges run beside backward: a CUDA stream of its own; on the host they just run.

    A process has one for good: torch keeps the memory that was used on a stream for that stream.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = _stream_of(device) if device.type == "cuda" else None

    def enter_thread(self) -> None:
        """To be called first in each thread that uses it: CUDA's present device is a thread's own."""
        if self._stream is not None:
            torch.cuda.set_device(self._device)

    @property
    def is_beside(self) -> bool:
        """Whether work is queued on a separate stream rather than done inline."""
        return self._stream is not None

    def mark(self) -> torch.cuda.Event | None:
        """Record an event after the work queued on the current stream so far."""
        return None if self._stream is None else torch.cuda.current_stream().record_event()

    @contextmanager
    def after(self, mark: torch.cuda.Event | None) -> Iterator[None]:
        """Run the block's work on this stream, once everything up to ``mark`` is done."""
        if self._stream is None or mark is None:
            yield
            return
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(mark)
            yield

    def finish(self, timeout_s: float) -> bool:
        """Wait for all queued work; False on timeout."""
        return self._stream is None or has_finished(self._stream, timeout_s)


def has_finished(stream: torch.cuda.Stream, timeout_s: float) -> bool:
    """Wait for all work that is queued on ``stream``; False on timeout."""
    end, ends_s = stream.record_event(), time.monotonic() + timeout_s
    while not end.query():
        if time.monotonic() >= ends_s:
            return False
        time.sleep(FINISH_POLL_S)
    return True


@cache
def _stream_of(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)
