"""Refuses a script's contacts with services and other processes, before they happen."""

from __future__ import annotations

import _thread
import contextlib
import functools
import os
import socket
import sys
import threading

from .... import callers
from ... import natives
from ..shadow import copy, mode_of, remove_tree
from . import programs

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ....hooks.imports import Imports
    from ..stay import Stay

    Function = Callable[..., Any]

TRACKERS = {
    "aim": "Aim",
    "clearml": "ClearML",
    "comet_ml": "Comet",
    "dvclive": "DVCLive",
    "mlflow": "MLflow",
    "neptune": "Neptune",
    "neptune_scale": "Neptune",
    "swanlab": "SwanLab",
    "trackio": "Trackio",
    "wandb": "wandb",
}
"""The names of experiment trackers, by package."""
TRACKER_ADVICE = "for faster recoveries, log to TensorBoard or to files"
_HUB_ADVICE = "set HF_HUB_OFFLINE=1 once the files are downloaded, or load them from a local folder"
# Audit events: https://docs.python.org/3/library/audit_events.html
SENDING = {"socket.connect", "socket.sendmsg", "socket.sendto"}
_STARTS = {"subprocess.Popen": 1, "os.posix_spawn": 1, "os.system": 0}
EVENTS = {
    *(*SENDING, *_STARTS, "socket.bind", "socket.getaddrinfo"),
    *("os.exec", "os.kill", "os.killpg", "syslog.syslog"),
}
_SENDS = {
    "socket": ("socket.send", "socket.sendall", "socket.sendfile"),
    "ssl": ("SSLSocket.send", "SSLSocket.write"),
}
"""The methods that send without an audit event, by module."""


class Contacts:
    """The hooks on sockets, processes, native stores and devices."""

    def __init__(self, stay: Stay) -> None:
        self._stay = stay
        self._looked_up = threading.local()
        self._with_own_index: set[int] = set()
        """The threads that are starting git on a copy of its index."""
        self.on_talk: Callable[[Any], None] | None = None
        """Gets each socket on which the script sends while it is outside of the sandbox."""

    def watch_libraries(self, imports: Imports) -> None:
        """Install the hooks on sending, which stay, and prepare the others."""

        for module, names in _SENDS.items():
            imports.after(module, functools.partial(natives.wrap_all, names, self._send))
        for module, name, around in (
            ("socket", "socket.listen", self._listen),
            ("subprocess", "Popen.__init__", self._start),
            ("torch.distributed", "TCPStore.__init__", self._open_store),
            ("torch.distributed", "FileStore.__init__", self._open_store),
            ("multiprocessing.shared_memory", "SharedMemory.__init__", self._share),
        ):
            self._stay.patch_library(imports, module, name, around)

    def watch_devices(self, imports: Imports) -> None:
        def watch(names: Iterable[str], module: Any) -> None:
            is_torch = module.__name__ == "torch" or module.__name__.startswith("torch.")
            natives.wrap_all(names, functools.partial(self._use_device, is_torch), module)

        natives.watch_devices(imports, watch)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "socket.getaddrinfo":
            self._looked_up.host = arguments[0]
        elif callers.is_runtime():
            return
        elif event in SENDING:
            if address := outside_address(event, *arguments[:2]):
                name = getattr(self._looked_up, "host", "") if event == "socket.connect" else ""
                self._refuse(f"contacts {shown(address, name)}")
        elif event == "socket.bind":
            # Only a server that listens is a contact. Scripts and libraries bind port 0 to probe.
            is_probe = isinstance(arguments[1], tuple) and arguments[1][1:2] == (0,)
            if not is_probe and not _is_private(arguments[1]):
                self._refuse(f"opens a server at {shown(arguments[1])}")
        elif event in _STARTS:
            self._runs(programs.commands_of(arguments[_STARTS[event]]))
        elif event in ("os.kill", "os.killpg"):
            if arguments[1] and (event == "os.killpg" or not _is_own_process(arguments[0])):
                self._refuse("sends a signal to another process")
        else:
            self._refuse("replaces its process" if event == "os.exec" else "writes to syslog")

    def _runs(self, commands: list[list[str]]) -> None:
        has_own_index = _thread.get_ident() in self._with_own_index
        for words in commands:
            if not (
                programs.only_reports(words, has_own_index=has_own_index) or programs.is_probing()
            ):
                command = " ".join([os.path.basename(words[0]), *words[1:3]]).strip()[:80]
                self._refuse(
                    f"runs '{command}', whose effects cannot be held back",
                    "do that in Python, or before the launch",
                )

    def _start(self, start: Function, process: Any, /, args: Any, *more: Any, **named: Any) -> Any:
        """Run a program in the nearest real folder, and git on a copy of its index, which it would lock and rewrite."""
        if not isinstance(args, (str, bytes, os.PathLike)):
            args = list(args)
        shadow = self._stay.shadow
        folder = shadow.resolve(named.get("cwd") or os.curdir)
        is_folder = bool(shadow.mode(folder))
        while is_folder and not mode_of(folder):
            named["cwd"] = folder = os.path.dirname(folder)
        words = programs.commands_of(args)[0] if args else [""]
        if not programs.GIT_WITH_INDEX.intersection(programs.git_command(words)[:1]):
            return start(process, args, *more, **named)
        variables = {**(named.get("env") or os.environ), "GIT_OPTIONAL_LOCKS": "0"}
        inner = words[2] if words[1] == "-C" else ""
        with callers.Unseen():
            if mode_of(index := programs.index_of(os.path.realpath(os.path.join(folder, inner)))):
                variables["GIT_INDEX_FILE"] = own = os.path.join(shadow.top, f"index-{os.getpid()}")
                remove_tree(own)
                copy(index, own)
        self._with_own_index.add(_thread.get_ident())
        try:
            return start(process, args, *more, **{**named, "env": variables})
        finally:
            self._with_own_index.discard(_thread.get_ident())

    def _send(self, send: Function, connection: Any, /, *more: Any, **named: Any) -> Any:
        if self._stay.holds():
            self.on_event("socket.sendmsg", (connection, None))
        elif self.on_talk is not None:
            self.on_talk(connection)
        return send(connection, *more, **named)

    def _listen(self, listen: Function, connection: Any, /, *more: Any) -> Any:
        if not callers.is_runtime() and not _is_private(address := connection.getsockname()):
            self._refuse(f"opens a server at {shown(address)}")
        return listen(connection, *more)

    def _open_store(self, construct: Function, store: Any, /, *more: Any, **named: Any) -> Any:
        if not callers.is_runtime():
            self._refuse(f"opens a {type(store).__name__} of its own")
        return construct(store, *more, **named)

    def _share(
        self, construct: Function, memory: Any, /, name: Any = None, *more: Any, **named: Any
    ) -> Any:
        if (
            name is not None
            and not str(name).startswith(("psm_", "/psm_"))
            and not callers.is_runtime()
        ):
            self._refuse(f"uses the shared memory '{name}', which the running ranks may use too")
        return construct(memory, name, *more, **named)

    def _use_device(
        self, is_torch: bool, function: Function, /, *arguments: Any, **named: Any
    ) -> Any:
        is_held = not self._stay.may_use_device and self._stay.is_active and self._stay.holds()
        # Inductor tries CUDA on any machine, and catches the error.
        if is_held and (not is_torch or sys.modules["torch"].accelerator.is_available()):
            self._stay.refuse(
                "the script uses an accelerator, and this host has none to spare; a spare host can rehearse"
            )
        return function(*arguments, **named)

    def _refuse(self, action: str, advice: str = "") -> None:
        packages = packages_on(sys._getframe())
        if tracker := next((TRACKERS[name] for name in packages if name in TRACKERS), ""):
            self._stay.refuse(
                f"the script uses {tracker}, which would get false steps; {TRACKER_ADVICE}"
            )
        if "huggingface_hub" in packages:
            self._stay.refuse(f"the script contacts the Hugging Face hub; {_HUB_ADVICE}")
        self._stay.refuse(f"the script {action}; {advice}" if advice else f"the script {action}")


def outside_address(event: str, connection: Any, address: Any) -> Any:
    """Return the address to which a socket's event sends, or None if nothing leaves the script's own processes."""
    if event == "socket.connect" and connection.type == socket.SOCK_DGRAM:
        return None  # this sends nothing, and is how scripts learn their own address
    if address is None:
        with contextlib.suppress(OSError):  # the send will fail too
            address = connection.getpeername() or connection.getsockname()
    return None if not address or _is_private(address) else address


def shown(address: Any, host: str = "") -> str:
    return f"{host or address[0]}:{address[1]}" if isinstance(address, tuple) else ascii(address)


def packages_on(frame: Any) -> list[str]:
    """Return the top-level packages of the code on a stack, innermost first."""
    packages = []
    while frame is not None:
        packages.append(str(frame.f_globals.get("__name__")).partition(".")[0])
        frame = frame.f_back
    return packages


def parent_of(pid: int) -> int:
    """Return the pid of a process's parent, or 0 if the process is gone."""
    try:
        with callers.Unseen(), open(f"/proc/{pid}/stat", "rb") as file:
            return int(file.read().rpartition(b")")[2].split()[1])
    except (OSError, IndexError):
        return 0


def _is_private(address: Any) -> bool:
    """Return whether an address is one that ``multiprocessing`` has made up."""
    name = os.fsdecode(address) if isinstance(address, (str, bytes)) else ""
    return "/pymp-" in name or name.startswith("\0listener-")


def _is_own_process(pid: int) -> bool:
    """Return whether a pid is that of this process, of one of its descendants, or of none."""
    if pid > 1 and not parent_of(pid):
        return not mode_of(f"/proc/{pid}")
    while pid > 1 and pid != os.getpid():
        pid = parent_of(pid)
    return pid == os.getpid()
