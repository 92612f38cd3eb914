"""A mount namespace with one bind mount, for the children of a process that itself stays outside (mount_namespaces(7)).

A process without privileges may only mount within a user namespace (user_namespaces(7)). That one maps its own ids and no others.
"""

from __future__ import annotations

import os
import re
import signal
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from distroml.common.host.isolation.system_calls import (
    CLONE_NEWUSER,
    MS_BIND,
    MS_REC,
    call,
    mount,
    unshare_mounts,
)

MAKE_TIMEOUT_S = 20.0
MAX_RESPONSE_BYTES = 4096


class Namespace:
    """A handle to a mount namespace, which exists while a process is in it or holds its descriptors.

    Args:
        descriptors: the open user namespace, if there is one, followed by the mount namespace.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        self.descriptors = tuple(descriptors)

    @classmethod
    def make(cls, source: Path, target: Path) -> Namespace:
        """Create a namespace in which the directory ``source`` is mounted at ``target``.

        Raises:
            OSError: this host does not allow that.
        """
        parent_end, child_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with parent_end:
            with child_end:
                # Fork, because a multithreaded process cannot create a user namespace and no process can leave one.
                if not (pid := os.fork()):
                    _make_and_send(source, target, child_end)
            try:
                parent_end.settimeout(MAKE_TIMEOUT_S)
                response, descriptors, _, _ = socket.recv_fds(parent_end, MAX_RESPONSE_BYTES, 2)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)  # it may hang in a file system, so it is not awaited
                raise OSError(
                    f"no mount namespace was created within {MAKE_TIMEOUT_S:g} s"
                ) from None
        os.waitpid(pid, 0)
        if not descriptors:
            raise OSError(
                os.fsdecode(response) or "the process that creates a namespace was killed"
            )
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        return cls(descriptors)

    @classmethod
    def held_by(cls, pid: int, descriptors: Sequence[int]) -> Namespace:
        """Open the namespace that another process of this user holds through the given descriptor numbers.

        Raises:
            OSError: that process has ended.
        """
        namespace = cls(())
        try:
            for number in descriptors:
                namespace.descriptors += (os.open(f"/proc/{pid}/fd/{number}", os.O_RDONLY),)
        except OSError:
            namespace.close()
            raise
        return namespace

    def enter(self) -> None:
        """Move this process into the namespace, which changes its working directory to ``/``.

        Call this between fork and exec.
        """
        for descriptor in self.descriptors:
            call("setns", descriptor, 0)

    def close(self) -> None:
        descriptors, self.descriptors = self.descriptors, ()
        for descriptor in descriptors:
            os.close(descriptor)


def _make_and_send(source: Path, target: Path, parent: socket.socket) -> NoReturn:
    try:
        socket.send_fds(parent, [b"made"], _make(source, target))
    except OSError as error:
        parent.send(os.fsencode(error.strerror or str(error)))
    finally:
        os._exit(0)


def _make(source: Path, target: Path) -> list[int]:
    root, kinds = os.stat("/"), ["mnt"]
    if not _is_privileged():
        _unshare_user()
        kinds.insert(0, "user")
    unshare_mounts()
    mount(source, target, MS_BIND | MS_REC)
    descriptors = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in kinds]
    # Test entering, which needs different privileges than creating and would escape a chroot.
    Namespace(descriptors[-1:]).enter()
    if not os.path.samestat(root, os.stat("/")):
        raise OSError("the node runs in a chroot")
    return descriptors


def _is_privileged() -> bool:
    """Return whether this process has privileges that its children would lose in a user namespace."""
    ambient = re.search(rb"^CapAmb:\s*0*[1-9a-f]", Path("/proc/self/status").read_bytes(), re.M)
    return os.geteuid() == 0 or ambient is not None


def _unshare_user() -> None:
    uid, gid = os.geteuid(), os.getegid()
    call("unshare", CLONE_NEWUSER)
    lines = {"setgroups": "deny", "uid_map": f"{uid} {uid} 1", "gid_map": f"{gid} {gid} 1"}
    for name, line in lines.items():
        try:
            Path("/proc/self", name).write_bytes(line.encode())
        except OSError as error:
            raise OSError(error.errno, f"{name}: {error.strerror}") from None
