"""The allowlist of webhook destinations, which guards against server-side request forgery.

A node sends notifications from inside the cluster's network, to URLs that users choose. An administrator therefore
lists what is allowed:

- ``hooks.example.com``, ``*.example.com`` or ``*``: these names, as long as they resolve to public addresses.
- ``10.0.0.7`` or ``10.0.0.0/24``: these addresses, in a URL or behind an allowed name.

Each rule may end in ``:PORT``. No rule can allow a cloud metadata address, which serves the host's credentials.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple

from yarl import URL

from distroml.errors import InvalidSpec
from distroml.runtime.integrations.webhooks import chats

_LINK_LOCAL: Final = ("169.254.0.0/16", "fe80::/10")
_OTHER_METADATA: Final = (
    "100.100.100.200",
    "168.63.129.16",
    "192.0.0.192",
    "fd00:ec2::/32",
    "fd20:ce::254",
)
_NO_SINGLE_HOST: Final = ("0.0.0.0/8", "::", "224.0.0.0/3", "ff00::/8")
_NEVER: Final = tuple(map(ip_network, _LINK_LOCAL + _OTHER_METADATA + _NO_SINGLE_HOST))
_NAT64: Final = ip_network("64:ff9b::/96")
_NAME: Final = re.compile(r"\*|(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}")
_WITH_PORT: Final = re.compile(r"(?:\[(.+)\]|([^:]+)):([0-9]{1,5})")
_HOW: Final = "An administrator allows it with 'distroml webhook allow {}'."
_NEVER_TEXT: Final = "is a link-local, metadata or multicast address; notifications never go there."


class Rule(NamedTuple):
    """One allowed destination."""

    hosts: str | IPv4Network | IPv6Network
    port: int | None

    def __str__(self) -> str:
        hosts = self.hosts
        is_single = not isinstance(hosts, str) and hosts.num_addresses == 1
        text = str(hosts).partition("/")[0] if is_single else str(hosts)
        if self.port is None:
            return text
        return f"[{text}]:{self.port}" if ":" in text else f"{text}:{self.port}"


def parse_rule(text: str, field: str | None = None) -> Rule:
    """Parse an allowlist entry. Raises InvalidSpec if it is malformed or can never be allowed."""
    hosts, port = text.strip().lower(), None
    if (match := _WITH_PORT.fullmatch(hosts)) and 0 < int(match[3]) < 2**16:
        hosts, port = match[1] or match[2], int(match[3])
    if _NAME.fullmatch(name := hosts.removesuffix(".")):
        return Rule(name, port)
    try:
        network = ip_network(hosts)
    except ValueError:
        subject = "A URL" if "://" in text else repr(text)
        raise InvalidSpec(
            f"{subject} is not a destination. Give a name (hooks.example.com, *.example.com), an address or a network "
            "(10.0.0.0/24), with :PORT if you like.",
            field=field,
        ) from None
    if any(network[0] in blocked and network[-1] in blocked for blocked in _NEVER):
        raise InvalidSpec(f"{hosts} {_NEVER_TEXT}", field=field)
    return Rule(network, port)


def checked_url(text: str, allowed: Iterable[str], field: str | None = None) -> URL:
    """Parse a receiver's URL and check its host against the allowlist.

    The address that a name resolves to is checked separately, for each connection.

    Raises:
        InvalidSpec: the URL is malformed or not allowed. The message omits its path, which is often a secret.
    """
    url, host, port = _parts(text, field)
    try:
        chats.named_in(url)
    except ValueError:
        raise InvalidSpec(
            f"#{chats.OPTION} in a webhook's URL must name one of: {', '.join(chats.Chat)}.",
            field=field,
        ) from None
    try:
        address = _plain(host)
    except ValueError:
        is_allowed = any(
            _covers(pattern, host) for pattern in _hosts(allowed, port) if isinstance(pattern, str)
        )
    else:
        if _is_forbidden(address):
            raise InvalidSpec(f"{host} {_NEVER_TEXT}", field=field) from None
        is_allowed = _is_listed(address, port, allowed)
    if not is_allowed:
        raise InvalidSpec(
            f"Webhooks to {host}, port {port}, are not allowed. {_HOW.format(host)}", field=field
        )
    return url


def address_refusal(host: str, port: int, allowed: Iterable[str]) -> str | None:
    """Return why connecting to a resolved IP address is forbidden, or None if it is allowed."""
    address = _plain(host)
    if _is_forbidden(address):
        return f"{host} {_NEVER_TEXT}"
    if address.is_global or _is_listed(address, port, allowed):
        return None
    return f"Its name leads to {host}, which is not a public address. {_HOW.format(host)}"


def redact_url(text: str) -> str:
    """Redact the path and query of a receiver's URL, which would let anybody post to a chat."""
    url = URL(text)
    return f"{url.origin()}/" + ("" if url.raw_path_qs in ("", "/") else "...")


def _parts(text: str, field: str | None) -> tuple[URL, str, int]:
    with contextlib.suppress(ValueError):
        url = URL(text)
        if url.raw_user is not None or url.raw_password is not None:
            raise InvalidSpec(
                "A webhook's URL must not have a user or a password; let the receiver check the signature.",
                field=field,
            )
        if (
            url.scheme in ("http", "https")
            and url.raw_host
            and url.port
            and text.isprintable()
            and " " not in text
        ):
            return url, url.raw_host.removesuffix("."), url.port
    raise InvalidSpec(
        "A webhook needs a URL such as https://hooks.example.com/training.", field=field
    )


def _plain(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, unwrapping an IPv4 address embedded in IPv6 (mapped, 6to4 or NAT64)."""
    address = ip_address(host)
    if isinstance(address, IPv4Address):
        return address
    if address in _NAT64:
        return IPv4Address(address.packed[-4:])
    return address.ipv4_mapped or address.sixtofour or address


def _hosts(allowed: Iterable[str], port: int) -> Iterator[str | IPv4Network | IPv6Network]:
    return (rule.hosts for rule in map(parse_rule, allowed) if rule.port in (None, port))


def _covers(pattern: str, name: str) -> bool:
    return name.endswith(pattern[1:]) if pattern.startswith("*") else name == pattern


def _is_forbidden(address: IPv4Address | IPv6Address) -> bool:
    return any(address in network for network in _NEVER)


def _is_listed(address: IPv4Address | IPv6Address, port: int, allowed: Iterable[str]) -> bool:
    return any(
        address in network for network in _hosts(allowed, port) if not isinstance(network, str)
    )
