"""A process group that imitates the behaviors of NCCL that matter for recovery.

- A call returns at once, and its work is ordered on streams.
- Messages have no tags: sends and receives are matched in call order.
- Work whose partner has died never ends. ``abort`` ends it without an error, and leaves NaN in its outputs.
- Calls within a batch are launched when the thread ends the batch, and never if it does not.
- It sums in an order of its own, and refuses two ranks on one GPU.
- A failed link looks like a dead partner, except to ``get_error``. When its kernels are then aborted, they let their
  partners go on, with zeros and without an error.
- A garbling link is one whose kernels torch's watchdog has aborted. Its rank goes on with finite garbage and its partners
  with zeros, and again only its ``get_error`` tells.

Made with ``Options``, as ``ProcessGroupNCCL`` is, it also connects as NCCL does under torch:

- A blocking communicator connects in ``eager_connect_single_device``, and cannot be aborted meanwhile. A nonblocking
  one connects in the background, and its first call waits for that.
- Two ranks connect at their first message, which blocks the host. An abort waits for such a call, which ends only with
  ``TORCH_NCCL_NONBLOCKING_TIMEOUT``, and never if the communicator is blocking.

``Host.inject`` injects faults.
"""

from __future__ import annotations

import _socket
import _thread
import ctypes
import functools
import os
import signal
import socket
import struct
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from queue import SimpleQueue
from types import SimpleNamespace

import torch
import torch.distributed as c10d
from torch import Tensor
from torch._C._distributed_c10d import ErrorType

import standin_gpu

_LIBC = ctypes.CDLL(None)
STREAM = 15
"""The id of the stream that collectives run on: ``kCollectiveStream`` in device.cpp."""
FLIPPED_FROM_BYTES = 1024
"""The smallest output that the fault ``bit-flips`` corrupts. This spares the messages by which ranks connect."""
_NUMBER = struct.Struct("q")
_REDUCTIONS = {
    c10d.ReduceOp.SUM: lambda parts: parts.sum(0, dtype=parts.dtype),
    c10d.ReduceOp.AVG: lambda parts: parts.mean(0),
    c10d.ReduceOp.MAX: lambda parts: parts.amax(0),
    c10d.ReduceOp.MIN: lambda parts: parts.amin(0),
}
_launching = threading.Lock()
_open_batches = threading.local()


@dataclass
class _Kernel:
    """The sends and receives of one launch, each as a tensor and the rank of the peer."""

    sends: list[tuple[Tensor, int]] = field(default_factory=list)
    receives: list[tuple[Tensor, int]] = field(default_factory=list)
    reduction: Callable[[Tensor], Tensor] | None = None
    """The function, if any, that reduces one part from each rank into the single tensor in ``receives``."""


class Work(c10d.Work):
    def __init__(self, ended: torch.Event | None, outputs: list[Tensor]) -> None:
        super().__init__()
        self._ended, self._outputs = ended, outputs

    def wait(self, timeout=None) -> bool:
        if self._ended is not None:
            torch.accelerator.current_stream().wait_event(self._ended)
        return True

    def get_future(self) -> torch.futures.Future:
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


class Communicator(c10d.ProcessGroup):
    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace(blocking=1)

    def __init__(
        self, store: c10d.Store, rank: int, size: int, options: Options | timedelta | None = None
    ) -> None:
        super().__init__(rank, size)
        self._store, self._rank, self._ranks = store, rank, range(size)
        self._device = torch.device(standin_gpu.NAME, standin_gpu.current_device())
        self._aborted = threading.Event()
        self._outboxes: dict[int, SimpleQueue] = {}
        self._links: dict[int, socket.socket] = {}
        self._error, self._garbles = ErrorType.SUCCESS, False
        self._connecting = threading.Lock()
        self._initialized: Future[None] = Future()
        self._strangers = set(self._ranks) - {rank}
        self._timeout_s: float | None = None
        if not isinstance(options, self.Options):
            self._strangers.clear()
            self._initialize()
            self._initialized.result()
        elif not options.config.blocking:
            self._timeout_s = float(os.environ.get("TORCH_NCCL_NONBLOCKING_TIMEOUT", 1800))

    def eager_connect_single_device(self, device: torch.device) -> None:
        if self._timeout_s is None:
            with self._connecting:
                self._initialize()
        else:
            threading.Thread(target=self._initialize, daemon=True).start()

    def _initialize(self) -> None:
        try:
            self._connect(self._store)
        except (OSError, RuntimeError) as error:
            self._initialized.set_exception(c10d.DistBackendError(str(error)))
        else:
            self._initialized.set_result(None)

    def _meet(self, kernel: _Kernel) -> None:
        """Connect to the kernel's peers with which this rank has not yet exchanged a message."""
        with self._connecting:
            try:
                self._initialized.result(self._timeout_s)
            except TimeoutError:
                raise c10d.DistBackendError("NCCL timeout in waitReady") from None
            ends = (
                self._ranks if kernel.reduction else (r for _, r in kernel.sends + kernel.receives)
            )
            if not (new := self._strangers.intersection(ends)):
                return
            _die_if("death-at-first-message")
            self._strangers -= new
            try:
                for rank in new:
                    self._links[rank].sendall(_NUMBER.pack(0))
                for rank in new:
                    _number_from(self._links[rank])
            except OSError:
                threading.Event().wait(self._timeout_s)
                raise c10d.DistBackendError("NCCL timeout in groupEnd") from None

    def _connect(self, store: c10d.Store) -> None:
        uuid = standin_gpu.get_device_properties(self._device).uuid
        with socket.create_server(("127.0.0.1", 0)) as listener:
            store.set(str(self._rank), f"{uuid} {listener.getsockname()[1]}")
            ports = dict(store.get(str(rank)).decode().split() for rank in self._ranks)
            _die_if("death-in-init")
            if len(ports) < len(self._ranks):
                raise c10d.DistBackendError("NCCL error: invalid usage. Duplicate GPU detected")
            for rank, port in enumerate(ports.values()):
                if rank < self._rank:
                    self._links[rank] = socket.create_connection(("127.0.0.1", int(port)))
                    self._links[rank].sendall(_NUMBER.pack(self._rank))
                elif rank > self._rank:
                    link = listener.accept()[0]
                    self._links[_number_from(link)] = link
        for rank, link in self._links.items():
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            outbox = self._outboxes[rank] = SimpleQueue()
            _thread.start_new_thread(_proxy, (link, outbox))
            weakref.finalize(self, outbox.put, None).atexit = False

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        return standin_gpu.BACKEND

    def setGroupName(self, name: str) -> None:  # noqa: N802 - torch's name
        self._name = name

    def getGroupName(self) -> str:  # noqa: N802 - torch's name
        return self._name

    def abort(self) -> None:
        if _happens("abort-hangs"):
            threading.Event().wait()
        with self._connecting:
            self._aborted.set()
        if self._error != ErrorType.SUCCESS and not self._garbles:
            return  # its kernels use the links once more
        for link in self._links.values():
            with suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)

    def get_error(self) -> ErrorType:
        return self._error

    # --- calls -------------------------------------------------------------------------------------------------------

    def _get_backend(self, device) -> SimpleNamespace:
        return SimpleNamespace(supports_coalescing=True, get_error=self.get_error)

    def _start_coalescing(self, device) -> None:
        _batches().append(_Kernel())

    def _end_coalescing(self, device) -> Work:
        return self._launch(_batches().pop())

    def send(self, tensors, rank, tag=0) -> Work:
        if _happens("send-raises"):
            raise c10d.DistBackendError("NCCL error: unhandled system error")
        return self._launch(_Kernel(sends=[(tensors[0], rank)]))

    def recv(self, tensors, rank, tag=0) -> Work:
        return self._launch(_Kernel(receives=[(tensors[0], rank)]))

    def broadcast(self, tensors, options) -> Work:
        root = options.rootRank
        sends = self._to_all(tensors[0]) if root == self._rank else []
        return self._launch(_Kernel(sends, [(tensors[0], root)]))

    def allgather(self, outputs, tensors, options=None) -> Work:
        return self._launch(_Kernel(self._to_all(tensors[0]), self._one_each(outputs[0])))

    def all_gather_single(self, output, own, options=None) -> Work:
        return self.allgather([output.view(len(self._ranks), -1)], [own])

    def all_to_all_single(self, output, values, received, sent, options=None) -> Work:
        if "/distroml/runtime/" in sys._getframe(1).f_code.co_filename:
            raise AssertionError("on a nonblocking communicator this races with torch's watchdog")
        parts = self._one_each(values.split(sent)), self._one_each(output.split(received))
        return self._launch(_Kernel(*parts))

    _allgather_base, alltoall_base = all_gather_single, all_to_all_single  # in older releases

    def allreduce(self, tensors, options=None) -> Work:
        return self._reduce(self._to_all(tensors[0]), tensors[0], options)

    def reduce_scatter_single(self, output, values, options=None) -> Work:
        return self._reduce(self._one_each(values.view(len(self._ranks), -1)), output, options)

    def _reduce(self, sends, output, options) -> Work:
        operation = options.reduceOp if options else c10d.ReduceOp.SUM
        (reduction,) = (one for name, one in _REDUCTIONS.items() if operation == name)
        return self._launch(_Kernel(sends, [(output, 0)], reduction))

    def barrier(self, opts=None) -> Work:
        work = self.allreduce([torch.zeros(1, device=self._device)])
        work.wait()
        torch.accelerator.synchronize()
        return work

    def _to_all(self, values: Tensor) -> list[tuple[Tensor, int]]:
        return [(values, rank) for rank in self._ranks]

    def _one_each(self, parts) -> list[tuple[Tensor, int]]:
        return list(zip(parts, self._ranks, strict=True))

    # --- kernels -----------------------------------------------------------------------------------------------------

    def _launch(self, kernel: _Kernel) -> Work:
        if self._aborted.is_set():
            raise c10d.DistBackendError("NCCL communicator was aborted.")
        outputs = [values for values, _ in kernel.receives]
        if batches := _batches():
            batches[-1].sends += kernel.sends
            batches[-1].receives += kernel.receives
            return Work(None, outputs)
        self._meet(kernel)
        caller = torch.accelerator.current_stream()
        stream = torch.Stream(STREAM, self._device.index, caller.device_type)
        with _launching, stream:
            stream.wait_stream(caller)
            inputs = [values for values, _ in kernel.sends]
            tick, aliases = torch.ops.standin.launch_collective(inputs, outputs)
            _queue().put((tick, functools.partial(self._run, kernel, aliases)))
            return Work(stream.record_event(), outputs)

    @torch.inference_mode()
    def _run(self, kernel: _Kernel, aliases: list[Tensor]) -> None:
        if _happens("link-fails"):
            self._error = ErrorType.COMM_ERROR
        if _happens("link-garbles"):
            self._error, self._garbles = ErrorType.COMM_ERROR, True
        if self._error != ErrorType.SUCCESS and not self._garbles:
            self._stand_still(aliases[len(kernel.sends) :])
            for values, (_, rank) in zip(aliases, kernel.sends, strict=False):
                if rank != self._rank:
                    self._send(rank, [bytes(values.nbytes)])
            return
        outgoing: dict[int, list[bytes]] = {}
        for values, (_, rank) in zip(aliases, kernel.sends, strict=False):
            message = bytes(values.nbytes) if self._garbles else bytes(_bytes_of(values))
            outgoing.setdefault(rank, []).append(message)
        own = outgoing.pop(self._rank, [])
        sending = [self._send(*one) for one in outgoing.items()]
        outputs = aliases[len(kernel.sends) :]
        try:
            for output, (_, rank) in zip(outputs, kernel.receives, strict=True):
                if kernel.reduction is None:
                    self._receive(output, rank, own)
                    continue
                parts = output.new_empty((len(self._ranks), *output.shape))
                for part, sender in zip(parts, reversed(self._ranks), strict=True):
                    self._receive(part, sender, own)
                output.copy_(kernel.reduction(parts))
            for one in sending:
                one.result()
        except OSError:
            self._stand_still(outputs)
        for output in outputs if self._garbles else ():
            _bytes_of(output)[:] = b"\x3c" * output.nbytes
        if outputs and outputs[0].nbytes >= FLIPPED_FROM_BYTES and _happens("bit-flips"):
            _bytes_of(outputs[0])[0] ^= 1

    def _stand_still(self, outputs: list[Tensor]) -> None:
        self._aborted.wait()
        for output in outputs:
            _bytes_of(output)[:] = b"\xff" * output.nbytes

    def _send(self, rank: int, messages: list[bytes]) -> Future[None]:
        self._outboxes[rank].put((messages, sent := Future()))
        return sent

    def _receive(self, output: Tensor, rank: int, own: list[bytes]) -> None:
        if rank == self._rank:
            _bytes_of(output)[:] = own.pop(0)
        elif (size := _number_from(self._links[rank])) == output.nbytes:
            _read_into(self._links[rank], _bytes_of(output))
        else:
            os.write(2, b"standinccl: %d bytes came for a receive of %d\n" % (size, output.nbytes))
            raise ConnectionError


def _proxy(link: socket.socket, outbox: SimpleQueue) -> None:
    """Send an outbox's messages in order. Like NCCL's proxy, this thread is unknown to ``threading`` and passes no hook."""
    for messages, sent in iter(outbox.get, None):
        try:
            for message in messages:
                _socket.socket.sendall(link, _NUMBER.pack(len(message)) + message)
            sent.set_result(None)
        except OSError as error:
            sent.set_exception(error)


def _happens(fault: str) -> bool:
    """Consume ``fault`` if it was injected, and return whether this call did. Only one process gets each fault."""
    path = os.fsencode(f"{os.environ.get('STANDIN_HOST', os.devnull)}/fault-{fault}")
    # Natively, since a survivor's sandbox would only pretend to remove it.
    return _LIBC.access(path, os.F_OK) == 0 and _LIBC.unlink(path) == 0


def _die_if(fault: str) -> None:
    if _happens(fault):
        os.kill(os.getpid(), signal.SIGKILL)


def _batches() -> list[_Kernel]:
    return vars(_open_batches).setdefault("kernels", [])


@functools.cache
def _queue() -> SimpleQueue:
    """Return the queue of the thread that runs the kernels of all communicators, one after the other."""

    def serve() -> None:
        while True:
            tick, run = kernels.get()
            run()
            del run  # frees its tensors
            standin_gpu.native.standin_collective_done(ctypes.c_int64(tick))

    kernels = SimpleQueue()
    threading.Thread(target=serve, name="standinccl", daemon=True).start()
    return kernels


def _bytes_of(values: Tensor) -> memoryview:
    return memoryview(values.as_strided((values.numel(),), (1,)).view(torch.uint8).numpy())


def _number_from(link: socket.socket) -> int:
    encoded = bytearray(_NUMBER.size)
    _read_into(link, memoryview(encoded))
    return _NUMBER.unpack(encoded)[0]


def _read_into(link: socket.socket, target: memoryview) -> None:
    while target:
        count = link.recv_into(target)
        if not count:
            raise ConnectionError
        target = target[count:]
