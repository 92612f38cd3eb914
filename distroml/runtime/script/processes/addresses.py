"""The rendezvous addresses that a rank offers in a generation.

Rank 0's worker, not its script, hosts torch's store, so it stays available whichever rank exits first. Every rank also
has a port of its own, for frameworks that run their own server: the worker reserves it, and lets its script listen
there.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
from collections.abc import Mapping

import msgspec
from msgspec import Struct

from distroml.runtime.script.processes.file_server import FileServer
from distroml.runtime.script.processes.store.server import BACKLOG, StoreServer
from distroml.runtime.script.progress.tracker import Saves
from distroml.runtime.workspace.workdir.layout import RunDirectory

SIOCGIFADDR = 0x8915
IPV6_ADDRESSES = "/proc/net/if_inet6"
GLOO_INTERFACE, NCCL_INTERFACE = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"
DEFAULT_INTERFACE = "DISTROML_DEFAULT_INTERFACE"
"""The variable with the value that DistroML has given to Gloo's, because the user gave it none."""
NCCL_FILES = ("/etc/nccl.conf", "~/.nccl.conf")


class LastStart(Struct, frozen=True, array_like=True):
    """A worker's record of how its script ended in the previous generation."""

    error: str = ""
    """The type of the last error that the script itself caused, in any generation."""
    failed_at_start: bool = False
    """Whether the script failed before its first step, with a different error type than last time."""
    lacked_save: bool = False
    """Whether the script was told to resume, had no known checkpoint, and failed on a missing file."""
    given_up: str = ""
    """The reason why a recovery in place failed, which forces all scripts to restart."""


class Offer(Struct, frozen=True, array_like=True):
    """The addresses and script status that each rank publishes at the start of a generation."""

    address: str
    """The ``host:port`` reserved for this rank."""
    store: str
    """The address of torch's store; empty if this worker does not host it."""
    saves: Saves
    """The script checkpoints that this rank knows of."""
    survivor: bool
    """Whether the rank's script is still running from an earlier generation."""
    last_start: LastStart
    local_rank: int = 0
    """The local rank that the script was started with."""
    holds_state: bool = False
    """Whether the rank's script holds the training state for a recovery in place."""
    files: str = ""
    """The ``KEY@HOST:PORT`` of this worker's file server, or an empty string if it runs none."""
    has_fallen_back: bool = False
    """Whether the rank's last script had disabled recovery in place."""
    role: int = 0
    """The checksum of the ``--role`` with which ``distroml-run`` was started on the rank's host."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Offer:
        return msgspec.json.decode(data, type=cls)


class RankEndpoints:
    """A rank's endpoints in one generation: a reserved port, and optionally torch's store and a file server.

    Args:
        host: the address at which other nodes reach this one.
        store_at: the host and port that the user chose for the store. If they are unavailable, others are used.
        serves: the run whose working directory is served to other nodes.
    """

    def __init__(
        self,
        host: str,
        *,
        keeps_store: bool,
        store_at: tuple[str, int] | None = None,
        serves: RunDirectory | None = None,
    ) -> None:
        self._host = _bracketed(host)
        self._reserved = _reserve(host)
        self._store: StoreServer | None = None
        self._store_address = ""
        if keeps_store:
            store_host, listener = _listen(host, store_at)
            self._store = StoreServer(listener)
            self._store_address = f"{_bracketed(store_host)}:{self._store.port}"
        self._files = FileServer(_listen(host, None)[1], serves) if serves else None

    @property
    def has_outdated_store(self) -> bool:
        """Whether the script's torch has turned out to be too new for the worker's store."""
        return self._store is not None and self._store.is_outdated

    def offer(self, saves: Saves, survivor: bool, last_start: LastStart) -> Offer:
        address = f"{self._host}:{self._reserved.getsockname()[1]}"
        files = f"{self._files.key}@{self._host}:{self._files.port}" if self._files else ""
        return Offer(address, self._store_address, saves, survivor, last_start, files=files)

    def close(self) -> None:
        """Release the reserved port and stop the servers."""
        self._reserved.close()
        for server in (self._store, self._files):
            if server is not None:
                server.close()


def interface_of(host: str) -> str | None:
    """Return the network interface for which Gloo would pick the address of ``host``, or None.

    Gloo picks an interface's first IPv4 address, and an IPv6 address only if there is none.
    """
    with contextlib.suppress(OSError):
        ipv4 = {name: _first_ipv4(name) for _, name in socket.if_nameindex()}
        if ":" not in host:
            wanted = socket.inet_aton(socket.gethostbyname(host))
            return next((name for name, address in ipv4.items() if address == wanted), None)
        wanted = socket.inet_pton(socket.AF_INET6, host)
        for name, addresses in _global_ipv6().items():
            if addresses == [wanted] and not ipv4.get(name):
                return name
    return None


def addresses_by_interface() -> dict[str, str]:
    """Return the address that Gloo would pick for each interface that has one, in the kernel's order."""
    ipv6, found = dict[str, list[bytes]](), dict[str, str]()
    with contextlib.suppress(OSError):
        ipv6 = _global_ipv6()
    with contextlib.suppress(OSError):
        for _, name in sorted(socket.if_nameindex()):
            if address := _first_ipv4(name):
                found[name] = socket.inet_ntoa(address)
            elif name in ipv6:
                found[name] = socket.inet_ntop(socket.AF_INET6, ipv6[name][0])
    return found


def with_defaults(defaults: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return the user's variables over DistroML's ``defaults``, and mark Gloo's interface if it is only a default."""
    is_default = GLOO_INTERFACE in defaults and GLOO_INTERFACE not in given
    mark = {DEFAULT_INTERFACE: defaults[GLOO_INTERFACE]} if is_default else {}
    return {**defaults, **given, **mark}


def _first_ipv4(interface: str) -> bytes:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        return fcntl.ioctl(probe, SIOCGIFADDR, interface.encode().ljust(40, b"\0"))[20:24]
    return b""


def _global_ipv6() -> dict[str, list[bytes]]:
    """Return each interface's IPv6 addresses, except link-local and loopback ones."""
    found: dict[str, list[bytes]] = {}
    with open(IPV6_ADDRESSES) as table:
        for address, _, _, scope, _, name in map(str.split, table):
            if int(scope, 16) == 0:
                found.setdefault(name, []).append(bytes.fromhex(address))
    return found


def nccl_defaults(interface: str | None) -> dict[str, str]:
    """Return the variable that points NCCL to the interface at which other nodes reach this one.

    By default NCCL picks InfiniBand or the first interface, which may be unreachable. An interface named in NCCL's own
    configuration files takes precedence.
    """
    if interface in (None, "lo") or NCCL_INTERFACE in nccl_file_variables():
        return {}
    # Without "=" it is a prefix, and eth1 would match eth10.
    return {NCCL_INTERFACE: f"={interface}"}


def nccl_file_variables() -> dict[str, str]:
    """Return the variables in NCCL's configuration files, which apply unless the environment has them too."""
    variables: dict[str, str] = {}
    for name in (*NCCL_FILES, os.environ.get("NCCL_CONF_FILE", "")):
        with contextlib.suppress(OSError), open(os.path.expanduser(name), errors="replace") as file:
            settings = (line.partition("=") for line in file)
            variables |= {key.strip(): value.strip() for key, is_set, value in settings if is_set}
    return variables


def _listen(host: str, preferred: tuple[str, int] | None) -> tuple[str, socket.socket]:
    """Return a listener, and the host name under which it is offered."""
    for name, port in (preferred, (preferred[0], 0)) if preferred else ():
        with contextlib.suppress(OSError):
            return name, socket.create_server((name, port), family=_family(name), backlog=BACKLOG)
    return host, socket.create_server((host, 0), family=_family(host), backlog=BACKLOG)


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _reserve(host: str) -> socket.socket:
    """Reserve a port, in a way that still lets a server of the same user listen on it."""
    reserved = socket.socket(_family(host), socket.SOCK_STREAM)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind((host, 0))
    return reserved


def _family(host: str) -> socket.AddressFamily:
    return socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][0]
