"""Matches the addresses in ``--peers`` to this machine, which often knows itself by different ones
than its peers do."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Mapping

from distroml.consensus.transport.peers import Address
from distroml.security.trust import is_loopback


def find(listen: Address, voters: Mapping[str, Address]) -> str | None:
    """The name of the one voter that is reached where this node listens; None if none is, or
    several may be.

    A wildcard stands for all addresses of this machine.
    """
    own = addresses_of(listen.host)
    everywhere = any(is_wildcard(address) for address in own)

    def is_own(address: str) -> bool:
        return is_local(address) if everywhere else address in own

    found = [
        name
        for name, at in voters.items()
        if at.port == listen.port and any(is_own(address) for address in addresses_of(at.host))
    ]
    return found[0] if len(found) == 1 else None


def to_listen_at(own: Address, others: Iterable[Address]) -> Address:
    """The listen address of a voter for which only the advertised address is known.

    It is the wildcard if peers could not reach it otherwise: the host's own name resolves to a
    loopback address, as on Debian, or the address is that of a service or a gateway in front of it.
    """
    if is_loopback(own.host):
        return own  # there is no other way to read that
    here = [address for address in addresses_of(own.host) if is_local(address)]
    if here and not all(is_loopback(address) for address in here):
        return own
    if here and all(_is_here(other.host) for other in others):
        return own
    return Address("::" if ":" in own.host else "0.0.0.0", own.port)


def _is_here(host: str) -> bool:
    """Whether a name stands for this machine and no other."""
    found = addresses_of(host)
    return bool(found) and all(is_loopback(address) for address in found)


def addresses_of(host: str) -> frozenset[str]:
    """The addresses that a name resolves to here; empty if it is unknown."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return frozenset()
    return frozenset(str(sockaddr[0]) for *_, sockaddr in found)


def is_wildcard(host: str) -> bool:
    """Whether a host is a wildcard address, such as 0.0.0.0."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host == "0"


def is_local(address: str) -> bool:
    """Whether this machine can listen at an IP address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return not is_wildcard(address)
