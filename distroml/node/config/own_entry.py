"""Matches the addresses in ``--peers`` to this machine.

A machine's local addresses often differ from those that its peers use to reach it.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Mapping

from distroml.consensus.transport.peers import Address
from distroml.security.trust import is_loopback


def find(listen: Address, voters: Mapping[str, Address]) -> str | None:
    """Return the name of the voter whose address matches ``listen``, or None unless exactly one does.

    A wildcard matches all addresses of this machine.
    """
    own = addresses_of(listen.host)
    everywhere = any(is_wildcard(address) for address in own)

    def is_own(address: str) -> bool:
        return is_local(address) if everywhere else address in own

    matches = [
        name
        for name, at in voters.items()
        if at.port == listen.port and any(is_own(address) for address in addresses_of(at.host))
    ]
    return matches[0] if len(matches) == 1 else None


def to_listen_at(own: Address, others: Iterable[Address]) -> Address:
    """Choose the listen address of a voter from its advertised address, ``own``.

    Return the wildcard if peers could not reach the voter otherwise: its host name resolves locally to loopback, as on
    Debian, or the address belongs to a service or gateway in front of it.
    """
    if is_loopback(own.host):
        return own  # explicit loopback is intentional
    local_addresses = [address for address in addresses_of(own.host) if is_local(address)]
    if local_addresses and not all(is_loopback(address) for address in local_addresses):
        return own
    if local_addresses and all(_is_here(other.host) for other in others):
        return own
    return Address("::" if ":" in own.host else "0.0.0.0", own.port)


def _is_here(host: str) -> bool:
    """Return whether a host name resolves only to loopback addresses."""
    addresses = addresses_of(host)
    return bool(addresses) and all(is_loopback(address) for address in addresses)


def addresses_of(host: str) -> frozenset[str]:
    """Resolve a host name to its IP addresses. Return an empty set if that fails."""
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return frozenset()
    return frozenset(str(sockaddr[0]) for *_, sockaddr in results)


def is_wildcard(host: str) -> bool:
    """Return whether a host is a wildcard address, such as 0.0.0.0."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host == "0"


def is_local(address: str) -> bool:
    """Return whether an IP address belongs to this machine, by trying to bind it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return not is_wildcard(address)
