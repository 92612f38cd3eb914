"""Serves a node's working directory to the job's scripts on other nodes, for the checkpoints that they write together.

It also serves the files that the node hands over to others (``RunDirectory.handover``).
``injected.workdir.other_nodes`` is the client. Only those who know the key, which the ranks exchange through their agents, are served.
"""

from __future__ import annotations

import contextlib
import errno
import hmac
import os
import secrets
import socket
import threading
import time
from collections import deque
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.files import replacing
from distroml.runtime.script.inside.injected.workdir.other_nodes import (
    CHUNK_BYTES,
    HANDOVER,
    SILENCE_S,
)
from distroml.runtime.workspace.workdir.layout import RunDirectory, remove

MAX_CONNECTIONS: Final = 512
"""The limit on concurrent clients. Additional ones wait in the listener's backlog."""
MAX_REQUEST_BYTES: Final = 64 * 1024
MAX_LISTED: Final = 50_000
MAX_REMEMBERED: Final = 50_000
FIRST_REQUEST_S: Final = 30.0
RETRY_S: Final = 0.1


class _Request(Struct, frozen=True):
    type: str
    key: str
    path: str = ""
    offset: int = 0
    size: int = 0
    modified_ns: int = 0


class FileServer:
    """A threaded server for a run's working directory. It takes ownership of ``listener``."""

    def __init__(self, listener: socket.socket, run: RunDirectory) -> None:
        self.port: int = listener.getsockname()[1]
        self.key = secrets.token_hex(16)
        self._listener, self._run = listener, run
        self._room = threading.Semaphore(MAX_CONNECTIONS)
        self._lock = threading.Lock()
        self._is_closed = False
        self._clients: set[socket.socket] = set()
        self._uploaded: deque[tuple[int, int]] = deque(maxlen=MAX_REMEMBERED)
        """The inode and the time of modification of each upload, which a rename does not change."""
        with contextlib.suppress(OSError):  # most scripts run without any transfer
            remove(run.transfers)
            run.transfers.mkdir(parents=True, exist_ok=True)
        threading.Thread(target=self._accept, name="file-server", daemon=True).start()

    def close(self) -> None:
        """Disconnect all clients. No upload changes the working directory after this."""
        with self._lock:
            self._is_closed = True
            for sock in (self._listener, *self._clients):
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener:
            while self._room.acquire() and not self._is_closed:
                try:
                    client, _ = self._listener.accept()
                except OSError:
                    self._room.release()
                    time.sleep(RETRY_S)  # as when it has no descriptor left
                    continue
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with self._lock:
            self._clients.add(client)
        try:
            with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as opened:
                self._answer_all(client, opened.enter_context(client.makefile("rb")), opened)
        finally:
            with self._lock:
                self._clients.discard(client)
                client.close()
            self._room.release()

    def _answer_all(
        self, client: socket.socket, requests: BinaryIO, opened: contextlib.ExitStack
    ) -> None:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.settimeout(FIRST_REQUEST_S)
        file: BinaryIO | None = None
        while (line := requests.readline(MAX_REQUEST_BYTES)) and not self._is_closed:
            request = decode_json(line, type=_Request)
            if not hmac.compare_digest(request.key.encode(), self.key.encode()):
                return
            client.settimeout(SILENCE_S)
            if request.type == "read" and file is not None:
                _send_range(client, file, request)
                continue
            try:
                if request.type == "open":
                    if file is not None:
                        file.close()
                    file = opened.enter_context(self._resolved(request.path).open("rb"))
                    response = self._described(file)
                else:
                    response = self._answer(request, requests)
            except OSError as error:
                response = {
                    "errno": error.errno or errno.EIO,
                    "error": error.strerror or str(error),
                }
            _respond(client, response)

    def _answer(self, request: _Request, contents: BinaryIO) -> dict[str, object]:
        if request.type == "upload":
            self._receive(request, contents)
            return {}
        path, top = self._resolved(request.path), self._top(request.path)
        prefix = f"{HANDOVER}/" if request.path.startswith(HANDOVER) else ""
        if request.type == "list":
            files = [
                entry for entry in path.rglob("*") if entry.is_file() and not entry.is_symlink()
            ]
            return {"files": [f"{prefix}{entry.relative_to(top)}" for entry in files[:MAX_LISTED]]}
        if request.type == "find":
            missing = [ancestor for ancestor in (path, *path.parents) if not ancestor.exists()]
            return {"missing": str(missing[-1].relative_to(top)) if missing else ""}
        raise OSError(errno.EINVAL, f"there is no request {request.type!r}")

    def _receive(self, request: _Request, contents: BinaryIO) -> None:
        """Store an upload. All data is read even after a disk error, so that the client receives that error."""
        partial, remaining = self._run.transfers / secrets.token_hex(8), request.size
        try:
            if request.path.startswith(HANDOVER) and not self._run.can_hand_over(request.size):
                raise OSError(errno.ENOSPC, "the disk is nearly full")
            with partial.open("wb") as file:
                while remaining and (chunk := contents.read(min(remaining, CHUNK_BYTES))):
                    remaining -= len(chunk)
                    file.write(chunk)
            os.utime(partial, ns=(request.modified_ns, request.modified_ns))
            with self._lock:
                if remaining or self._is_closed:
                    raise ConnectionAbortedError(errno.ECONNABORTED, "the upload was cut short")
                target = self._resolved(request.path)
                target.parent.mkdir(parents=True, exist_ok=True)
                self._uploaded.append(_identity(partial.stat()))
                partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
            while remaining and (chunk := contents.read(min(remaining, CHUNK_BYTES))):
                remaining -= len(chunk)

    def _described(self, file: BinaryIO) -> dict[str, object]:
        status = os.fstat(file.fileno())
        with self._lock:
            uploaded = set(self._uploaded)
        with os.scandir(os.path.dirname(file.name)) as entries:
            is_joint = any(
                _identity(entry.stat(follow_symlinks=False)) in uploaded for entry in entries
            )
        return {"size": status.st_size, "modified_ns": status.st_mtime_ns, "is_joint": is_joint}

    def _top(self, path: str) -> Path:
        return (self._run.handover if path.startswith(HANDOVER) else self._run.files).resolve()

    def _resolved(self, path: str) -> Path:
        top = self._top(path)
        resolved = (top / path.removeprefix(f"{HANDOVER}/")).resolve()
        if not resolved.is_relative_to(top):
            raise FileNotFoundError(errno.ENOENT, "it is outside of the working directory")
        return resolved


def list_nodes(run: RunDirectory, servers: list[str], node_rank: int) -> None:
    """Write the list of all nodes' file servers for this node's scripts, or remove it if there is only one."""
    if len(servers) < 2:
        run.nodes.unlink(missing_ok=True)
        return
    temporary = run.nodes.with_suffix(".next")
    with replacing(run.nodes, temporary):
        temporary.touch(0o600)
        temporary.write_bytes(msgspec.json.encode({"servers": servers, "own": node_rank}))


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_ino, status.st_mtime_ns


def _respond(client: socket.socket, response: dict[str, object]) -> None:
    client.sendall(msgspec.json.encode(response) + b"\n")


def _send_range(client: socket.socket, file: BinaryIO, request: _Request) -> None:
    size = max(0, min(request.size, os.fstat(file.fileno()).st_size - request.offset))
    _respond(client, {"size": size})
    if size and client.sendfile(file, request.offset, size) < size:
        raise ConnectionAbortedError  # the file has shrunk, and the client would wait for the rest
