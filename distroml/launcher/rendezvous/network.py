"""Socket and address helpers for the rendezvous."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Final

from distroml.consensus.transport.frames import Address
from distroml.node.config.own_entry import addresses_of, is_local, is_wildcard
from distroml.runtime.accelerators.interfaces import interface_of
from distroml.security.trust import is_loopback

CONNECT_TIMEOUT_S: Final = 1.0
"""Timeout of one connection attempt. It is short, since the kernel's backoff would miss a host that returns."""


def is_this_host(host: str) -> bool:
    """Return whether a name or address refers to this machine. For a name, the result may change over time."""
    # A pod's name resolves to its service, if there is one, and not to the pod.
    if is_wildcard(host) or host.partition(".")[0] == socket.gethostname():
        return True
    return any(map(is_local, addresses_of(host)))


def is_ipv6(host: str) -> bool:
    """Return whether a name or address can be reached only over IPv6."""
    addresses = addresses_of(host)
    return bool(addresses) and all(":" in address for address in addresses)


def gloo_variables(address: str) -> dict[str, str]:
    """Return variables that point Gloo at the interface of ``address`` if the host name resolves to loopback."""
    if is_loopback(address) or not all(map(is_loopback, addresses_of(socket.gethostname()))):
        return {}
    interface = interface_of(address)
    return {"GLOO_SOCKET_IFNAME": interface} if interface else {}


def bound(host: str, port: int) -> socket.socket:
    """Bind a socket, on all addresses if ``host`` is empty. Until it listens it only reserves the port."""
    is_dual = not host and socket.has_dualstack_ipv6()
    sock = socket.socket(socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_dual:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


async def connect(to: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Try each address of a host, IPv4 first, and return the first connection. If all fail, raise the first error."""
    errors: list[OSError] = []
    addresses = await asyncio.to_thread(addresses_of, to.host)
    for address in sorted(addresses, key=lambda ip: (":" in ip, ip)):
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await asyncio.open_connection(address, to.port)
        except OSError as error:
            errors.append(error)
    raise errors[0] if errors else OSError("the name does not resolve")


def described(error: OSError | EOFError) -> str:
    """Briefly describe why a rendezvous call failed."""
    if isinstance(error, EOFError):
        return "it hangs up; another program may have that port"
    return os.strerror(error.errno).lower() if error.errno else str(error) or "no answer"
