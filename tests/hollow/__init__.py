"""Hollow GPUs, on which torch's real CUDA build runs without a GPU.

A preloaded library (``library/``) takes the place of the CUDA runtime, the driver, cuBLAS, cuDNN and NCCL. All of torch
above them is real, including ``ProcessGroupNCCL`` with its watchdog and monitor, and so is every branch that DistroML takes
for CUDA. Copies copy, streams and events keep their order, and collectives move bytes and wait for their peers.
A stream that has 1,024 launches blocks the thread that adds another.

The processes on a GPU share its memory, which is 16 GiB unless ``HOLLOW_MEMORY_BYTES`` is set. A context takes 1/32 of it.

Kernels compute nothing, so a tensor is zero unless something was copied into it. Values are judged on the stand-in
(``tests/standin``). There is no Triton, no benchmark mode of cuDNN, and no capture of CUDA graphs.

``runs.py`` starts scripts on hollow GPUs and injects faults, as ``test_plain_script.py`` shows.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from distroml.common.host.process_tree import state_of
from tests import standin
from tests.hollow.building import library

MODEL = "Hollow GPU"


class Call(msgspec.Struct):
    """A line of the library's log.

    Its name is ``context``, ``pin``, ``copy``, ``synchronize`` (the host waits), ``wait`` (a stream waits), ``connect``,
    ``abort``, ``out of memory``, ``send``, ``recv``, or that of a collective, such as ``all_reduce``. A thread that waits because its stream has
    1,024 launches logs ``full``. A copy to the host logs ``behind``, with the bytes that other streams have put before it.
    """

    name: str
    pid: int
    rank: int | None
    gpu: str
    stream: int | None = None
    """The stream's number, which is 0 for the default stream."""
    other_stream: int | None = None
    """The stream that recorded the event for which ``stream`` waits."""
    bytes: int = 0
    source: str = ""
    """The memory that a copy reads: ``device``, ``pinned`` or ``pageable``."""
    target: str = ""
    size: int = 0
    """The number of ranks in the communicator."""
    peer: int = -1
    blocking: bool = False
    is_main_thread: bool = False
    nvls: str = ""
    """``NCCL_NVLS_ENABLE`` as NCCL has read it, at the process's first communicator."""


class Network:
    """The links between the GPUs of some hosts. Its directory has their messages and the log of their calls."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        (directory / "calls").touch()
        self.directory = directory

    def calls(self, *names: str) -> list[Call]:
        """Return the logged calls of all processes in order: those with these names, or else all."""
        lines = (self.directory / "calls").read_bytes().rpartition(b"\n")[0]
        calls = msgspec.json.Decoder(Call).decode_lines(lines)
        return [call for call in calls if call.name in names or not names]


class Host(standin.Smi):
    """The hollow GPUs of one host. ``break_gpu`` and ``lose_gpu`` show in CUDA's calls and in ``nvidia-smi``."""

    def __init__(self, directory: Path, gpus: int, network: Network) -> None:
        super().__init__(directory, gpus, MODEL)
        self.network = network

    def environ(self) -> dict[str, str]:
        """Return the environment variables with which the CUDA build of torch finds these GPUs."""
        libraries = [str(library()), *filter(None, [os.environ.get("LD_LIBRARY_PATH")])]
        return {
            "PATH": self.path,
            "LD_PRELOAD": str(library() / "libcuda.so.1"),
            "LD_LIBRARY_PATH": os.pathsep.join(libraries),
            "PYTORCH_NO_CUDA_MEMORY_CACHING": "1",  # or a tensor would start with another's values
            "TORCH_CUDNN_V8_API_DISABLED": "1",
            "HOLLOW_GPUS": ",".join(self.uuids),
            "HOLLOW_HOST": str(self.directory),
            "HOLLOW_NETWORK": str(self.network.directory),
        }

    def memory_in_use(self, index: int) -> dict[int, int]:
        """Return the bytes that each living process holds of a GPU, by pid."""
        table = (self.network.directory / f"memory-{self.uuids[index]}").read_bytes()
        shares = struct.iter_unpack("ll", table)
        return {pid: held for pid, held in shares if pid and state_of(pid) not in ("", "Z")}

    def fail_link(self) -> None:
        """Make this host's communicators block and report ``ncclRemoteError``. Those created later work."""
        self._count("link-failures")

    def cut_link(self) -> None:
        """Fail the link for good, so that later communicators connect but fail too."""
        (self.directory / "link-is-cut").touch()

    def stall(self, index: int) -> None:
        """Make the collectives of a GPU's communicators start but never end, without an error. Those created later work."""
        self._count(f"stall-{self.uuids[index]}")

    def hang(self, index: int) -> None:
        """Make a GPU run nothing more, so that it never reaches its next collective. It works for later processes."""
        self._count(f"hang-{self.uuids[index]}")

    @contextmanager
    def busy(self, index: int) -> Iterator[None]:
        """Keep a GPU in one long kernel during the block, whose use of memory shows in ``nvidia-smi``."""
        self._mark(index, "busy")
        yield
        (self.directory / f"busy-{self.uuids[index]}").unlink()

    def hang_abort(self) -> None:
        """Make the next abort of a communicator on this host never return."""
        (self.directory / "abort-hangs").touch()

    def kill_in_collective(self, index: int) -> None:
        """Kill the process that uses a GPU within its next collective. Only peers on other hosts get an error."""
        self._mark(index, "death")

    @property
    def downloads_are_held(self) -> Path:
        """The file during whose existence copies of 16 KiB or more do not reach the host, as if they took long."""
        return self.directory / "downloads-are-held"

    def _count(self, fault: str) -> None:
        with (self.directory / fault).open("a") as file:
            file.write(".")
