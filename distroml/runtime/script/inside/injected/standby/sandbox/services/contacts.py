"""Refuses a script's contacts with services, and says which library has made them. The guard stops those that this misses."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading

from .... import callers
from ....line import obstacle
from ... import natives
from ..shadow import copy, mode_of, remove_tree
from . import git
from .trackers import TRACKERS, is_thread_of_wandb

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ....hooks.imports import Imports
    from ..stay import Stay

    Function = Callable[..., Any]

SENDS = {
    "socket": tuple(
        f"socket.{name}"
        for name in ("connect", "connect_ex", "send", "sendall", "sendfile", "sendmsg", "sendto")
    ),
    "ssl": ("SSLSocket.send", "SSLSocket.write"),
}
"""The methods that connect or send, by module."""


class Contacts:
    """The hooks on sockets, on git and on devices."""

    def __init__(self, stay: Stay) -> None:
        self._stay = stay
        self._looked_up = threading.local()

    def watch_libraries(self, imports: Imports) -> None:
        for module, names in SENDS.items():
            for name in names:
                self._stay.patch_library(imports, module, name, self._send)
        self._stay.patch_library(imports, "socket", "socket.listen", self._listen)
        self._stay.patch_library(imports, "socket", "getaddrinfo", self._look_up)

    def watch_devices(self, imports: Imports) -> None:
        def steer(module: Any, names: Iterable[str], around: Function) -> None:
            if self._stay.is_active and not self._stay.may_use_device:
                self._stay.patches.steer(module, names, around)

        natives.watch_devices(imports, steer, self._use_device)

    def start(self, start: Function, process: Any, /, args: Any, *more: Any, **named: Any) -> Any:
        """Run a program in the nearest real folder, and git on a copy of its index, which it would lock and rewrite."""
        shadow = self._stay.shadow
        folder = shadow.resolve(named.get("cwd") or os.curdir)
        is_folder = bool(shadow.mode(folder))
        while is_folder and not mode_of(folder):
            named["cwd"] = folder = os.path.dirname(folder)
        if (inner := git.folder_of_report(args)) is None:
            return start(process, args, *more, **named)
        variables = {**(named.get("env") or os.environ), "GIT_OPTIONAL_LOCKS": "0"}
        with callers.Unseen():
            if mode_of(index := git.index_of(os.path.realpath(os.path.join(folder, inner)))):
                variables["GIT_INDEX_FILE"] = own = os.path.join(shadow.top, f"index-{os.getpid()}")
                remove_tree(own)
                copy(index, own)
        return start(process, args, *more, **{**named, "env": variables})

    def _look_up(self, look_up: Function, /, host: Any, *more: Any, **named: Any) -> Any:
        self._looked_up.host = host
        return look_up(host, *more, **named)

    def _send(self, send: Function, connection: Any, /, *more: Any, **named: Any) -> Any:
        is_exempt = callers.is_runtime() or (
            self._stay.guard.was_rank and is_thread_of_wandb(sys._getframe())
        )
        if not is_exempt and (address := outside_address(send.__name__, connection, more)):
            host = getattr(self._looked_up, "host", "") if "connect" in send.__name__ else ""
            self._refuse(f"contacts {shown(address, host)}")
        return send(connection, *more, **named)

    def _listen(self, listen: Function, connection: Any, /, *more: Any) -> Any:
        if not callers.is_runtime() and not _is_private(address := connection.getsockname()):
            self._refuse(f"opens a server at {shown(address)}")
        return listen(connection, *more)

    def _use_device(self, function: Function, /, *arguments: Any, **named: Any) -> Any:
        is_torch = str(getattr(function, "__module__", "")).partition(".")[0] not in (
            "jax",
            "tensorflow",
        )
        is_held = not self._stay.may_use_device and self._stay.is_active and self._stay.holds()
        # Inductor tries CUDA on any machine, and catches the error.
        if is_held and (not is_torch or sys.modules["torch"].accelerator.is_available()):
            self._stay.refuse(obstacle("accelerator"))
        return function(*arguments, **named)

    def _refuse(self, action: str) -> None:
        packages = packages_on(sys._getframe())
        if tracker := next((TRACKERS[name] for name in packages if name in TRACKERS), ""):
            self._stay.refuse(obstacle("tracker", tracker=tracker))
        if "huggingface_hub" in packages:
            self._stay.refuse(obstacle("hub"))
        self._stay.refuse(obstacle("contact", action=action))


def outside_address(method: str, connection: Any, arguments: tuple[Any, ...]) -> Any:
    """Return the address to which a call of a socket's method sends, or None if nothing leaves the script's own processes."""
    if "connect" in method and connection.type == socket.SOCK_DGRAM:
        return None  # this sends nothing, and is how scripts learn their own address
    has_address = "connect" in method or method == "sendto" or len(arguments) > 3
    address = arguments[-1] if has_address and arguments else None
    if address is None:
        with contextlib.suppress(OSError):  # the send will fail too
            address = connection.getpeername() or connection.getsockname()
    return None if not address or _is_private(address) else address


def shown(address: Any, host: str = "") -> str:
    return f"{host or address[0]}:{address[1]}" if isinstance(address, tuple) else ascii(address)


def packages_on(frame: Any) -> list[str]:
    """Return the top-level packages of the code on a stack, innermost first."""
    return [callers.module_of(outer).partition(".")[0] for outer in callers.outwards(frame)]


def _is_private(address: Any) -> bool:
    """Return whether an address is one that ``multiprocessing`` has made up."""
    name = os.fsdecode(address) if isinstance(address, (str, bytes)) else ""
    return "/pymp-" in name or name.startswith("\0listener-")
