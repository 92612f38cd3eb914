"""Reads and writes the working directories of the job's other nodes. ``processes.file_server`` is the other end.

A request and a response are one line of JSON each. The contents of a file follow as raw bytes.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import socket

from .. import line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

SILENCE_S = 600.0
"""The socket timeout, which allows for a busy disk. Losing the peer's node ends this process much sooner."""
HANDOVER = "/handover"
"""The path of a node's folder for files that it hands over to others, which no path in the working directory equals."""
CHUNK_BYTES = 1024 * 1024
BUFFER_BYTES = 64 * 1024
MAX_LINE_BYTES = 16 * 1024 * 1024


class Nodes:
    """The nodes of the present generation, as the worker has listed them.

    Raises:
        OSError: the job has one node.
    """

    def __init__(self, directory: str) -> None:
        with open(os.path.join(directory, line.NODES), "rb") as file:
            listed = json.load(file)
            self.began_ns = os.fstat(file.fileno()).st_mtime_ns
        self.servers: list[str] = listed["servers"]
        """``KEY@HOST:PORT`` of each node, beginning with that of rank 0."""
        self.is_first = listed["own"] == 0
        self.scratch = os.path.join(directory, line.TRANSFERS)


class Connection:
    """A client of one node's file server.

    Paths are relative to the working directory or begin with ``HANDOVER``, and all methods may raise ``OSError``.
    """

    def __init__(self, server: str, timeout_s: float = SILENCE_S) -> None:
        self._key, _, self._address = server.partition("@")
        host, _, port = self._address.rpartition(":")
        self._socket = socket.create_connection((host.strip("[]"), int(port)), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._responses = self._socket.makefile("rb")

    def close(self) -> None:
        self._responses.close()
        self._socket.close()

    def upload(self, source: str, path: str) -> None:
        """Upload a file with its modification time, and wait until the node has stored it completely."""
        with open(source, "rb") as file:
            status = os.fstat(file.fileno())
            self._send("upload", path=path, size=status.st_size, modified_ns=status.st_mtime_ns)
            if status.st_size:
                self._socket.sendfile(file, 0, status.st_size)
        self._response(path)

    def open(self, path: str) -> RemoteFile:
        """Open a file for reading. The file that was opened before can no longer be read."""
        self._send("open", path=path)
        return RemoteFile(self, path, **self._response(path))

    def download(self, path: str, target: str, scratch: str) -> None:
        """Download a file and atomically move it to ``target``."""
        source = self.open(path)
        partial = os.path.join(scratch, os.urandom(8).hex())
        try:
            with open(partial, "wb") as file:
                shutil.copyfileobj(source, file, CHUNK_BYTES)
            os.utime(partial, ns=(source.modified_ns, source.modified_ns))
            os.makedirs(os.path.dirname(target), exist_ok=True)
            os.replace(partial, target)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(partial)

    def files_in(self, path: str) -> list[str]:
        """List the regular files below a directory."""
        self._send("list", path=path)
        return list(self._response(path)["files"])

    def first_missing(self, path: str) -> str:
        """Return the outermost directory of a path that does not exist, or an empty string."""
        self._send("find", path=path)
        return str(self._response(path)["missing"])

    def read_into(self, path: str, offset: int, buffer: memoryview) -> int:
        self._send("read", offset=offset, size=len(buffer))
        size = int(self._response(path)["size"])
        if self._responses.readinto(buffer[:size]) < size:
            raise self._closed()
        return size

    def _send(self, kind: str, **fields: object) -> None:
        request = {"type": kind, "key": self._key, **fields}
        self._socket.sendall(json.dumps(request).encode() + b"\n")

    def _response(self, path: str) -> dict[str, Any]:
        text = self._responses.readline(MAX_LINE_BYTES)
        if not text.endswith(b"\n"):
            raise self._closed()
        response: dict[str, Any] = json.loads(text)
        if "errno" in response:
            raise OSError(response["errno"], f"{response['error']} at {self._address}", path)
        return response

    def _closed(self) -> OSError:
        return ConnectionResetError(f"Connection closed by peer {self._address}")


class RemoteFile(io.RawIOBase):
    """A file on another node, of which only what is read crosses the network."""

    def __init__(
        self, connection: Connection, path: str, size: int, modified_ns: int, is_joint: bool
    ) -> None:
        self._connection, self._path, self._offset = connection, path, 0
        self.size, self.modified_ns = size, modified_ns
        self.is_joint = is_joint
        """Whether other nodes have uploaded shards into its directory."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, self.size)[whence]
        return self._offset

    def readinto(self, buffer: Any) -> int:
        count = self._connection.read_into(self._path, self._offset, memoryview(buffer).cast("B"))
        self._offset += count
        return count


@contextlib.contextmanager
def connected(server: str, timeout_s: float = SILENCE_S) -> Iterator[Connection]:
    with contextlib.closing(Connection(server, timeout_s)) as connection:
        yield connection
