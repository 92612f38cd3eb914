"""The warm process, which imports modules once and then forks a child for each request.

``python -m tests.warm.process KIND LISTENER PADDING`` imports what processes of that kind need, and accepts requests on
the socket LISTENER.

A request holds the command that a new interpreter would have run, and comes with descriptors: one for output, and the
one that the argument ``CHANNEL`` stands for, if any. The response is the child's process id and, once the child has
exited, its exit code. The warm process exits when its stdin is closed.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import selectors
import socket
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from chaos.pidfds import pidfd_open

CHANNEL = "CHANNEL"
MAX_REQUEST_BYTES = 128 * 1024
WORKERS, NODES = "workers", "nodes"
GPU_WORKERS = "gpu-workers"
"""The kind of warm process for workers whose torch has the stand-in accelerator."""
TRANSFORMERS = "transformers"
"""The kind of warm process for workers of the framework huggingface."""
TORCH = "torch"
"""The kind of warm process for forkservers of earlier commits, which must find none of the current package imported."""


class Request(msgspec.Struct, frozen=True):
    """A request to run ``python -m module arguments`` in a directory, with an environment."""

    module: str
    arguments: list[str]
    directory: str
    environ: dict[str, str]


def main() -> None:
    """Import the modules and serve requests until stdin is closed. In each child, run the requested module."""
    kind, listener = sys.argv[1], socket.socket(fileno=int(sys.argv[2]))
    gc.disable()
    special = {NODES: _prepare_nodes, TORCH: _prepare_torch, TRANSFORMERS: _prepare_transformers}
    special.get(kind, _prepare_workers)()
    gc.freeze()  # a garbage collection in a child would copy every page
    gc.enable()
    request, descriptors = _serve(listener)
    _become(request, *descriptors)
    importlib.import_module(request.module).main()
    if kind != NODES:
        os._exit(0)  # unloading torch takes half a second


def _prepare_workers() -> None:
    from distroml.runtime.worker.startup.preloading import preload, preload_for_scripts

    importlib.import_module("distroml.runtime.worker.forkserver")
    preload_for_scripts()
    preload()


def _prepare_transformers() -> None:
    _prepare_workers()
    for name in ("distroml.runtime.training.frameworks.huggingface.adapter", "peft"):
        importlib.import_module(name)
    for name in ("bert", "llama", "t5"):
        importlib.import_module(f"transformers.models.{name}.modeling_{name}")


def _prepare_torch() -> None:
    import torch._dynamo  # noqa: F401 - with all else of torch that forkservers import


def _prepare_nodes() -> None:
    import distroml.node.process
    from distroml.http.app import _description

    _description(distroml.__version__)


def _serve(listener: socket.socket) -> tuple[Request, list[int]]:
    """Fork a child for each request. Return the request and its descriptors in the child, and never in the parent."""
    selector = selectors.PollSelector()
    selector.register(listener, selectors.EVENT_READ)
    selector.register(sys.stdin, selectors.EVENT_READ)
    children: dict[int, tuple[int, socket.socket]] = {}
    while True:
        (key, _), *_ = selector.select()
        if key.fileobj is sys.stdin:
            os._exit(0)
        if key.fd in children:
            selector.unregister(key.fd)
            os.close(key.fd)
            _reap(*children.pop(key.fd))
            continue
        connection, _ = listener.accept()
        data, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 2)
        if not data:
            connection.close()
            continue
        if (pid := os.fork()) == 0:
            for pidfd, (_, other) in children.items():
                os.close(pidfd)
                other.close()
            listener.close()
            request = msgspec.json.decode(data, type=Request)
            with connection:
                _introduce(request, descriptors, connection)
            return request, descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        children[selector.register(pidfd_open(pid), selectors.EVENT_READ).fd] = pid, connection


def _reap(pid: int, connection: socket.socket) -> None:
    exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with connection, contextlib.suppress(ConnectionError):  # whoever asked may have been killed
        connection.send(str(exit_code).encode())


def _introduce(request: Request, descriptors: list[int], connection: socket.socket) -> None:
    """Give the child its own session and command line, then send its process id to the client.

    The id goes last, so that signals and /proc already find the requested process under it.
    """
    os.setsid()
    arguments = [str(descriptors[1]) if one == CHANNEL else one for one in request.arguments]
    sys.argv = [request.module, *arguments]
    _show([sys.executable, "-m", *sys.argv])
    connection.send(str(os.getpid()).encode())


def _become(request: Request, output: int, *_channel: int) -> None:
    """Set up the standard streams, working directory, environment and ``sys.path`` as in a new interpreter."""
    for ours, standard in ((os.open(os.devnull, os.O_RDONLY), 0), (output, 1), (output, 2)):
        os.dup2(ours, standard)
    installed = sys.path[1 + len(python_path(os.environ)) :]
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environ)
    here = [] if request.environ.get("PYTHONSAFEPATH") else [request.directory]
    sys.path[:] = [*here, *python_path(request.environ), *installed]


def python_path(environ: Mapping[str, str]) -> list[str]:
    return [place for place in environ.get("PYTHONPATH", "").split(os.pathsep) if place]


def _show(command: list[str]) -> None:
    """Overwrite this process's command line in /proc, by which powering off a node finds its forkserver."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end of proc(5)
    text = b"".join(part.encode() + b"\0" for part in command)
    assert len(text) < end - start, "PADDING is too short"
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    main()
