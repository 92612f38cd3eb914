"""``communicator()``: the collectives of ``dist`` for a program started by mpirun, torchrun or a script job.

This is the only way to use MPI. MPI's launcher fixes the ranks, and all exit when one dies, so it cannot connect
workers that agents fork and replace.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass

import torch
import torch.distributed as c10d

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.collectives import Group, Messages, Request, Route
from distroml.runtime.training.communication.communicator import Communicator
from distroml.runtime.training.communication.device import CPU, usable_gpus
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

BACKENDS = ("auto", "gloo", "nccl", "mpi")
MPI_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "PMIX_RANK")
"""Environment variables set by the launchers of Open MPI, of MPICH and its derivatives, and by srun."""
MPI_TAGS = 2**15
"""The number of tags that every MPI implementation must support."""

is_adapter = threading.Event()
"""An event that is set in an adapter's worker, where no launcher's environment describes the other ranks."""


def communicator(backend: str = "auto") -> Communicator:
    """Connect the processes of this program, and return their ``Communicator``.

    Every process must call this function. Adapters use ``dist`` instead. The result has ``rank``, ``world_size``,
    ``device``, ``backend``, and the collectives and messages of ``dist``. It uses torch's process group, so the script
    cannot recover in place or use ``distroml.elastic``.

    Args:
        backend: ``gloo``, ``nccl``, ``mpi`` or ``auto``. ``auto`` selects MPI under mpirun, otherwise NCCL if each
            process has a GPU, and otherwise Gloo.

    Raises:
        DistroMLError: the backend is not available, or the caller is an adapter.
    """
    if is_adapter.is_set():
        raise DistroMLError(
            "distroml.communicator() is for scripts. An adapter finds the same calls on dist, in set_up, train_step and evaluate."
        )
    backend = choose_backend(
        backend, os.environ, gpus=usable_gpus(), has_mpi=c10d.is_mpi_available()
    )
    device = CPU
    if backend == "nccl":
        device = torch.device(int(os.environ.get("LOCAL_RANK", "0")))
        torch.accelerator.set_device_index(device)
    if not c10d.is_initialized():
        _initialize(backend)
    # Groups of its own, whose messages cannot mix with those that the program sends through torch.
    handles = {CPU.type: c10d.new_group(backend="mpi" if backend == "mpi" else "gloo")}
    if device != CPU:
        handle = c10d.new_group(backend=c10d.get_default_backend_for_device(device))
        c10d.all_reduce(torch.zeros(1, device=device), group=handle)  # NCCL's first call is by all
        handles[device.type] = handle
    return Communicator(_LaunchedGroup(handles), device, backend)


def choose_backend(wanted: str, environ: Mapping[str, str], *, gpus: int, has_mpi: bool) -> str:
    """Resolve ``wanted`` to a backend for this environment; raise ``DistroMLError`` if it is unknown or unusable."""
    if wanted not in BACKENDS:
        raise DistroMLError(f"There is no backend {wanted!r}; use one of: {', '.join(BACKENDS)}.")
    # torchrun may itself have been started by mpirun or srun, whose variables its processes inherit.
    by_torchrun = environ.get("WORLD_SIZE", "1") != "1"
    by_mpirun = not by_torchrun and any(name in environ for name in MPI_VARIABLES)
    needed = int(environ.get("LOCAL_WORLD_SIZE", "1"))
    if wanted == "auto":
        wanted = "mpi" if by_mpirun else "nccl" if gpus >= needed else "gloo"
    if wanted == "mpi" and not has_mpi:
        raise DistroMLError(
            f"torch {torch.__version__} was built without MPI. Install one that was built with USE_MPI=1, or use Gloo "
            "or NCCL in a program that torchrun or 'distroml submit' starts."
        )
    if wanted == "mpi" and by_torchrun:
        raise DistroMLError("MPI connects only processes that mpirun started; use gloo or nccl.")
    if wanted != "mpi" and by_mpirun:
        raise DistroMLError(
            f"mpirun does not tell {wanted} where the ranks meet; use mpi, or start the program with torchrun."
        )
    if wanted == "nccl" and gpus < needed:
        raise DistroMLError(
            f"NCCL needs a GPU for each process of this host, {needed} in all, and finds {gpus}; use gloo."
        )
    return wanted


def _torch_name(backend: str) -> str:
    if backend != "nccl":
        return backend
    kind = torch.accelerator.current_accelerator()
    return f"cpu:gloo,{kind.type}:{c10d.get_default_backend_for_device(kind)}"


def _initialize(backend: str) -> None:
    if backend == "mpi" or "WORLD_SIZE" in os.environ:
        c10d.init_process_group(_torch_name(backend))
    else:
        c10d.init_process_group(_torch_name(backend), store=c10d.HashStore(), rank=0, world_size=1)
    atexit.register(lambda: c10d.destroy_process_group() if c10d.is_initialized() else None)


class _LaunchedGroup(Group):
    """A ``Group`` over torch's own process groups, one per device type.

    It is never aborted, since the launcher stops all processes when one fails.
    """

    def __init__(self, handles: Mapping[str, c10d.ProcessGroup]) -> None:
        self._handles = handles
        self.rank, self.world_size = c10d.get_rank(), c10d.get_world_size()

    def check(self) -> None:
        """Do nothing, since this group cannot be aborted."""

    def waiting(self) -> AbstractContextManager[None]:
        return nullcontext()

    def on(self, device: torch.device) -> Group:
        return self

    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        operations = [
            c10d.P2POp(
                start, values, rank, self._handles[values.device.type], route.number % MPI_TAGS
            )
            for start, messages in ((c10d.irecv, receives), (c10d.isend, sends))
            for values, rank in messages
        ]
        if operations and not operations[0].tensor.is_cpu:
            # Torch batches operations only for its own backends. Others run them sequentially, so both ends must use
            # the same order.
            operations.sort(
                key=lambda op: (op.peer, (op.op is c10d.isend) == (op.peer < self.rank))
            )
        with _as_broken():
            return _Works(c10d.batch_isend_irecv(operations) if operations else [])


@dataclass
class _Works:
    works: list[c10d.Work]

    def wait(self) -> None:
        with _as_broken():
            while self.works:
                self.works.pop().wait()


@contextmanager
def _as_broken() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise CollectiveBroken(f"a message to or from another rank failed: {error}") from error
