"""Keeps a container alive while the job's workers are connected to it. This is the container's main process.

The image's Python runs it as ``python3 -I -S holder.py SOCKET CREATOR_PID IMAGE_USER``, so it needs nothing but the standard library
of Python 3.9. To each byte that a worker sends, it replies with a description of the container and its namespaces.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import selectors
import socket
import sys
import time

FIRST_WORKER_TIMEOUT_S = 120.0
POLL_S = 0.2


def main(path: str, creator_pid: str, user: str) -> None:
    reply = json.dumps(_description(user)).encode()
    namespaces = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in ("user", "mnt")]
    os.umask(0o077)
    os.chdir(os.path.dirname(path))  # the whole path may be too long for a socket
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(os.path.basename(path))
    listener.listen()
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    deadline_s = time.monotonic() + FIRST_WORKER_TIMEOUT_S
    while not selector.select(POLL_S):
        if time.monotonic() >= deadline_s or not os.path.exists(f"/proc/{creator_pid}"):
            return
    while events := selector.select(None if len(selector.get_map()) > 1 else 0):
        for key, _ in events:
            if key.fileobj is listener:
                worker, _ = listener.accept()
                selector.register(worker, selectors.EVENT_READ, worker)
            elif not _answer(key.data, reply, namespaces):
                selector.unregister(key.data)
                key.data.close()


def _answer(worker: socket.socket, reply: bytes, namespaces: list[int]) -> bool:
    """Respond to a worker's request, and return whether it is still connected."""
    with contextlib.suppress(OSError):
        if worker.recv(1):
            socket.send_fds(worker, [reply], namespaces)
            return True
    return False


def _description(user: str) -> dict[str, object]:
    with open("/proc/self/environ", "rb") as file:  # Python may have added a locale to os.environ
        entries = file.read().decode(errors="replace").split("\0")
    variables = dict(entry.split("=", 1) for entry in entries if "=" in entry)
    # Packages that the image's USER installed with --user are found through HOME.
    homes = (entry.pw_dir for entry in pwd.getpwall() if user in (entry.pw_name, str(entry.pw_uid)))
    if home := next(homes, None):
        variables["HOME"] = home
    return {"pid": os.getpid(), "python": sys.executable, "variables": variables}


if __name__ == "__main__":
    main(*sys.argv[1:])
