"""This host's network interfaces, and the variables that point Gloo and NCCL to one of them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
from collections.abc import Mapping

SIOCGIFADDR = 0x8915
IPV6_ADDRESSES = "/proc/net/if_inet6"
GLOO_INTERFACE, NCCL_INTERFACE = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"
DEFAULT_INTERFACE = "DISTROML_DEFAULT_INTERFACE"
"""The variable with the value that DistroML has given to Gloo's, because the user gave it none."""
NCCL_FILES = ("/etc/nccl.conf", "~/.nccl.conf")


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
