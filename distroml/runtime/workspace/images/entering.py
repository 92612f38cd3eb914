"""Attaches a process to a running container. The container's side of the protocol is in ``holder``.

As ``python -I -S entering.py SOCKET COMMAND...`` it enters the container and becomes the command, with the same pid, descriptors,
variables and working directory. It needs only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import select
import signal
import socket
import sys

REPLY_TIMEOUT_S = 30.0
MAX_REPLY_BYTES = 1024 * 1024
DEFERRED = "DISTROML_IN_IMAGE_"
"""Prefix of variables that take effect only inside the container, since they could break the node's Python."""
CANNOT_ENTER_EXIT, NOT_EXECUTABLE_EXIT, NOT_FOUND_EXIT = 125, 126, 127
"""The exit codes of ``podman run`` for the same failures."""


def attach(path: str) -> tuple[bytes, list[int]]:
    """Tie this process to a container, and return its description and the namespaces to enter.

    From now on the container lasts as long as this process, and this process is killed if the container is.

    Raises:
        OSError: the container does not run.
    """
    with _connect(path) as connection:
        connection.send(b"?")
        reply, namespaces, _, _ = socket.recv_fds(connection, MAX_REPLY_BYTES, 2)
        if len(namespaces) != 2:
            raise ConnectionResetError("the container has ended")
        _die_when_closed(_connect(path).detach())
    for descriptor in namespaces:
        os.set_inheritable(descriptor, False)
    # Only rootless Podman has a user namespace of its own, and a process cannot enter the one that it is in.
    if os.path.samestat(os.fstat(namespaces[0]), os.stat("/proc/self/ns/user")):
        os.close(namespaces.pop(0))
    return reply, namespaces


def _connect(path: str) -> socket.socket:
    directory, name = os.path.split(path)
    descriptor = os.open(directory, os.O_PATH)  # the whole path may be too long for a socket
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(REPLY_TIMEOUT_S)
    try:
        connection.connect(f"/proc/self/fd/{descriptor}/{name}")
    except OSError:
        connection.close()
        raise
    finally:
        os.close(descriptor)
    return connection


def _die_when_closed(connection: int) -> None:
    """Have the kernel kill this process when the peer closes ``connection``, even after an ``exec``.

    The connection must carry no data, since incoming data would trigger the same signal.
    """
    os.set_inheritable(connection, True)
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
    closed = select.poll()
    closed.register(connection, select.POLLIN)
    if closed.poll(0):
        os.close(connection)
        raise ConnectionResetError("the container has ended")


def _enter(path: str) -> None:
    directory = os.readlink("/proc/self/cwd")
    setns = ctypes.CDLL(None, use_errno=True).setns
    for descriptor in attach(path)[1]:
        if setns(descriptor, 0):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with contextlib.suppress(OSError):  # the node's own directory need not exist there
        os.chdir(directory)


def _variables() -> dict[str, str]:
    with open("/proc/self/environ", "rb") as file:  # Python may have added a locale to os.environ
        entries = os.fsdecode(file.read()).split("\0")
    environ = dict(entry.split("=", 1) for entry in entries if "=" in entry)
    return {
        name.removeprefix(DEFERRED): value
        for name, value in environ.items()
        if not name.startswith("LD_")
    }


def main(path: str, *command: str) -> int:
    variables = _variables()
    os.get_exec_path()  # imports a module, which would not be found among the image's files
    try:
        _enter(path)
    except OSError as error:
        sys.stderr.write(f"distroml: the job's container cannot be entered: {error}\n")
        return CANNOT_ENTER_EXIT
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python has ignored them
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, variables)
    except OSError as error:
        sys.stderr.write(f"distroml: '{command[0]}' cannot be run in the image: {error.strerror}\n")
        return NOT_FOUND_EXIT if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE_EXIT


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
