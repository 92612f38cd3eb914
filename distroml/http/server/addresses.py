"""Resolution of a client's IP address, including behind trusted proxies."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from functools import lru_cache

from distroml.errors import ConfigError

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
MAX_HOPS = 16
"""The maximum number of ``X-Forwarded-For`` entries that are examined."""


def parse_proxies(text: str) -> tuple[Network, ...]:
    """Parse the ``trusted_proxies`` setting into networks, or raise ConfigError."""
    try:
        return tuple(ipaddress.ip_network(entry) for entry in text.replace(",", " ").split())
    except ValueError as error:
        raise ConfigError(
            f"trusted_proxies: {error}; give IP addresses or networks, such as 10.0.0.5,10.1.0.0/16.",
            field="trusted_proxies",
        ) from None


def client_address(peer: str, forwarded_for: Sequence[str], proxies: Sequence[Network]) -> str:
    """Return the client's address: the nearest hop that is not a trusted proxy.

    Each proxy appends the address of its own peer. Entries before the nearest untrusted hop may be forged by the
    client.

    Args:
        peer: the remote address of the connection.
        forwarded_for: the ``X-Forwarded-For`` headers.
    """
    address = _parsed(peer)
    if address is None:
        return peer
    for hop in reversed(",".join(forwarded_for).split(",")[-MAX_HOPS:]):
        if not any(address in proxy for proxy in proxies) or (previous := _parsed(hop)) is None:
            break
        address = previous
    return str(address)


@lru_cache(maxsize=4096)
def network_of(address: str) -> str:
    """Return the rate limit key of an address: the address for IPv4, or its /64 for IPv6.

    An IPv6 host can use any address in its /64.
    """
    parsed = _parsed(address)
    if isinstance(parsed, ipaddress.IPv6Address):
        return str(ipaddress.IPv6Network((int(parsed), 64), strict=False))
    return str(parsed or address)


def _parsed(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, dropping any zone and the port that some proxies add. Return None if it is invalid."""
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
