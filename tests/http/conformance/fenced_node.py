"""``distroml-node`` that can neither connect, nor look up a name, nor start a process, and says so if it tries."""

from __future__ import annotations

import runpy
import sys

FENCED = "fenced off:"
_OUTWARD = frozenset(
    {"socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"}
    | {"subprocess.Popen", "os.fork", "os.posix_spawn", "os.exec", "os.system"}
)


def _refuse(event: str, arguments: tuple[object, ...]) -> None:
    if event in _OUTWARD:
        print(FENCED, event, arguments[:2], file=sys.stderr, flush=True)
        raise PermissionError(f"{FENCED} {event}")


if __name__ == "__main__":
    sys.addaudithook(_refuse)
    runpy.run_module("distroml.node", run_name="__main__")
