"""Which address a request comes from, also behind a proxy. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from functools import lru_cache

from distroml.errors import ConfigError

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
MAX_HOPS = 16
"""Entries of ``X-Forwarded-For`` that are looked at."""


def parse_proxies(text: str) -> tuple[Network, ...]:
    """The setting ``trusted_proxies``. Raises ConfigError."""
    try:
        return tuple(ipaddress.ip_network(one) for one in text.replace(",", " ").split())
    except ValueError as error:
        raise ConfigError(
            f"trusted_proxies: {error}; give IP addresses or networks, such as 10.0.0.5,10.1.0.0/16.",
            field="trusted_proxies",
        ) from None


def client_address(peer: str, forwarded_for: Sequence[str], proxies: Sequence[Network]) -> str:
    """The nearest address that is not a trusted proxy.

    Each proxy appends the address that it saw, so all entries before that one are the client's own claim.

    Args:
        peer: the other end of the connection.
        forwarded_for: the ``X-Forwarded-For`` headers.
    """
    address = _parsed(peer)
    if address is None:
        return peer
    for hop in reversed(",".join(forwarded_for).split(",")[-MAX_HOPS:]):
        if not any(address in proxy for proxy in proxies) or (before := _parsed(hop)) is None:
            break
        address = before
    return str(address)


@lru_cache(maxsize=4096)
def network_of(address: str) -> str:
    """What limits count as one address: a host with IPv6 can use any of its /64."""
    parsed = _parsed(address)
    if isinstance(parsed, ipaddress.IPv6Address):
        return str(ipaddress.IPv6Network((int(parsed), 64), strict=False))
    return str(parsed or address)


def _parsed(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The address without the port that some proxies add, and without a zone."""
    host = text.strip()
    if host.startswith("["):
        host = host[1:].partition("]")[0]
    elif host.count(":") == 1:
        host = host.partition(":")[0]
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address):
        return address.ipv4_mapped or address
    return address
