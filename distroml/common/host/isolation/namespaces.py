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
    """It exists for as long as a process is in it or has its descriptors.

    Args:
        descriptors: of the user namespace, if there is one, and then of the mount namespace.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        self.descriptors = tuple(descriptors)

    @classmethod
    def make(cls, source: Path, target: Path) -> Namespace:
        """One in which the directory ``source`` appears at ``target``.

        Raises:
            OSError: this host does not allow that.
        """
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours:
            with theirs:
                # A process with threads cannot make a user namespace, and none can leave one.
                if not (pid := os.fork()):
                    _make_and_send(source, target, theirs)
            try:
                ours.settimeout(MAKE_TIMEOUT_S)
                said, descriptors, _, _ = socket.recv_fds(ours, MAX_RESPONSE_BYTES, 2)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)  # it may hang in a file system, so it is not awaited
                raise OSError(
                    f"no mount namespace was created within {MAKE_TIMEOUT_S:g} s"
                ) from None
        os.waitpid(pid, 0)
        if not descriptors:
            raise OSError(os.fsdecode(said) or "the process that creates a namespace was killed")
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        return cls(descriptors)

    @classmethod
    def held_by(cls, pid: int, descriptors: Sequence[int]) -> Namespace:
        """The one that another process of this user has these descriptors of.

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
        """In a new process, before ``exec``. Its working directory is then ``/``."""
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
    # Entering takes other rights than making, and leads out of a chroot.
    Namespace(descriptors[-1:]).enter()
    if not os.path.samestat(root, os.stat("/")):
        raise OSError("the node runs in a chroot")
    return descriptors


def _is_privileged() -> bool:
    """Whether it has rights that its children would lose in a user namespace."""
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
