"""Derives this node's name, the voters and their addresses from ``--peers`` or ``--join``."""

from __future__ import annotations

import ipaddress
import re
import socket
from urllib.parse import urlsplit

from msgspec import Struct

from distroml.consensus.raft.types import MAX_VOTERS
from distroml.consensus.transport.peers import Address
from distroml.errors import ConfigError
from distroml.node.config import own_entry
from distroml.node.config.own_entry import is_wildcard, to_listen_at
from distroml.node.config.settings import NodeSettings
from distroml.security.trust import is_loopback

_NAME = re.compile(r"[A-Za-z0-9\[](?:[A-Za-z0-9._:\[\]-]{0,61}[A-Za-z0-9\]])?\Z")
_HOST = re.compile(r"(?!-)[^\s/\[\]@?#,;:=%\"'.]+(\.[^\s/\[\]@?#,;:=%\"'.]+)*\.?\Z")


class PeerIdentity(Struct, frozen=True, kw_only=True):
    """A node's name and peer addresses, and the voters of its cluster."""

    name: str
    voters: dict[str, Address]
    listen: Address | None = None
    """The address to bind for peer links, or None in a single-node cluster."""
    advertise: Address | None = None
    """The address at which voters reach this learner, or None if this node is a voter."""

    @property
    def own(self) -> Address:
        """The address at which other nodes reach this node."""
        return self.advertise or self.voters[self.name]


def resolve_identity(settings: NodeSettings) -> PeerIdentity:
    """Determine this node's identity and its peers.

    Raises:
        ConfigError: the lists, names or addresses are malformed or contradict each other.
    """
    return _learner(settings) if settings.join else _voter(settings)


def _voter(settings: NodeSettings) -> PeerIdentity:
    if settings.advertise:
        raise ConfigError(
            "advertise is for learners (--join); a voter is reached at its entry in peers.",
            field="advertise",
        )
    voters, named = _voters(settings.peers, "peers")
    if not voters:
        name = _checked_name(settings.name)
        if settings.listen:
            raise ConfigError(
                "listen is for other nodes, but peers names none; leave it out for a one-node cluster.",
                field="listen",
            )
        return PeerIdentity(name=name, voters={name: Address("127.0.0.1", 0)})
    me = _own_name(settings, voters, named=named)
    _check_number(voters, "peers")
    listen = (
        parse_address(settings.listen, "listen")
        if settings.listen
        else to_listen_at(voters[me], voters.values())
    )
    _check_others(me, voters, listen)
    return PeerIdentity(name=me, voters=dict(sorted(voters.items())), listen=listen)


def _learner(settings: NodeSettings) -> PeerIdentity:
    if settings.peers:
        raise ConfigError(
            "peers makes a node a voter and join makes it a learner; set one of them.", field="join"
        )
    voters, _ = _voters(settings.join, "join")
    _check_number(voters, "join")
    if not settings.listen:
        raise ConfigError(
            "join needs --listen host:port: the voters connect back to a learner.", field="listen"
        )
    listen = parse_address(settings.listen, "listen")
    advertise = parse_address(settings.advertise, "advertise") if settings.advertise else listen
    if is_wildcard(advertise.host):
        raise ConfigError(
            f"{advertise} is a wildcard, to which other nodes cannot connect; set --advertise to an "
            "address at which the voters reach this node.",
            field="advertise",
        )
    name = _checked_name(settings.name)
    if name in voters or advertise in voters.values():
        raise ConfigError(
            f"'{name}' at {advertise} is one of the voters that join lists; a voter is started with "
            "--peers, and a learner needs a name and an address of its own.",
            field="name" if name in voters else "listen",
        )
    return PeerIdentity(
        name=name, voters=dict(sorted(voters.items())), listen=listen, advertise=advertise
    )


def _voters(text: str, field: str) -> tuple[dict[str, Address], bool]:
    """Parse a list of voters. Return their addresses by name, and whether the names were explicit."""
    entries = [entry.strip() for entry in text.split(",") if entry.strip()]
    named = ["=" in entry for entry in entries]
    if any(named) and not all(named):
        raise ConfigError(
            f"{field} mixes name=host:port and host:port entries; use one form for all.",
            field=field,
        )
    voters: dict[str, Address] = {}
    for entry in entries:
        name, _, address = entry.rpartition("=")
        parsed = parse_address(address, field)
        name = _checked_name(name.strip()) if name.strip() else _name_of(parsed, field)
        if name in voters or parsed in voters.values():
            raise ConfigError(f"{field} lists '{entry}' twice.", field=field)
        voters[name] = parsed
    return voters, all(named)


def _check_number(voters: dict[str, Address], field: str) -> None:
    if len(voters) > MAX_VOTERS:
        raise ConfigError(
            f"{field} lists {len(voters)} voters; at most {MAX_VOTERS} can vote. Further hosts join "
            "as learners (--join).",
            field=field,
        )


def _own_name(settings: NodeSettings, voters: dict[str, Address], *, named: bool) -> str:
    if named:
        if settings.name in voters:
            return settings.name
        raise ConfigError(
            f"name '{settings.name}' is not in peers ({', '.join(voters)}); every voter lists itself.",
            field="name",
        )
    if not settings.listen:
        raise ConfigError(
            "peers without names need --listen host:port to identify which one is this node.",
            field="listen",
        )
    own = parse_address(settings.listen, "listen")
    me = str(own)
    if own not in voters.values():
        listed = own_entry.find(own, voters)
        if listed is None and is_wildcard(own.host):
            raise ConfigError(
                f"listen {own} does not identify which of peers is this node ({', '.join(voters)}): no single one with "
                "this port is an address of this machine. Give peers as name=host:port, and --name.",
                field="listen",
            )
        me = listed or me
    if settings.name and settings.name != me:
        raise ConfigError(
            f"with peers given as host:port a node's name is its address ({me}); "
            f"to call it '{settings.name}', give peers as name=host:port.",
            field="name",
        )
    voters.setdefault(me, own)
    return me


def _check_others(me: str, voters: dict[str, Address], listen: Address) -> None:
    """Raise ConfigError if another voter has a wildcard address at which this node would reach itself."""
    for name, at in voters.items():
        if name != me and is_wildcard(at.host) and at.port == listen.port:
            raise ConfigError(
                f"peers: {at} of '{name}' is a wildcard, at which this node reaches itself; write the address of "
                "that host.",
                field="peers",
            )


def _name_of(address: Address, field: str) -> str:
    """Derive the name of an unnamed voter from its address."""
    name = str(address)
    if not _NAME.match(name):
        raise ConfigError(
            f"{field}: '{name}' cannot be a node's name, which has 63 characters at most; give {field} as "
            "name=host:port.",
            field=field,
        )
    return name


def _checked_name(name: str) -> str:
    if not _NAME.match(name):
        raise ConfigError(
            f"'{name}' is not a node name: 1 to 63 letters, digits, '.', '_' or '-'.", field="name"
        )
    return name


def parse_address(text: str, field: str) -> Address:
    """Parse ``host:port`` with a nonzero port. Raise ConfigError for ``field`` if it is invalid."""
    text = text.strip().rstrip("/")
    if "://" in text:
        raise ConfigError(
            f"{field}: '{text}' is a URL; write only host:port, such as {urlsplit(text).netloc or '127.0.0.1:7101'}.",
            field=field,
        )
    try:
        address = Address.parse(text)
        _check_host(address.host)
    except ValueError as error:
        raise ConfigError(f"{field}: {error}.", field=field) from None
    if address.port == 0:
        raise ConfigError(
            f"{field}: {address} has no fixed port, so others cannot find it; use 1 to 65535.",
            field=field,
        )
    return address


def _check_host(host: str) -> None:
    """Raise ValueError unless ``host`` is a valid IP address or host name."""
    if ":" in host:
        ipaddress.IPv6Address(host)
    elif not host.strip("0123456789."):
        try:
            socket.inet_aton(host)
        except OSError:
            raise ValueError(f"'{host}' is not an IPv4 address") from None
    elif host == "*":
        raise ValueError("all addresses of a machine are 0.0.0.0, or [::] with IPv6")
    elif not _HOST.match(host):
        raise ValueError(f"'{host}' is not the name of a host")


def reachable(address: Address, host: str) -> Address:
    """Return ``address`` in a form that other machines can connect to.

    A wildcard is replaced by ``host``, or by this machine's name if ``host`` is a wildcard too.
    """
    if not is_wildcard(address.host):
        return address
    return Address(socket.gethostname() if is_wildcard(host) else host, address.port)


def http_url_of(text: str, http: Address, host: str, scheme: str = "http") -> str:
    """Return the URL at which clients reach this node's API.

    Args:
        text: the ``http_url`` setting. If empty, the URL is derived from ``http``.
        host: the host at which peers reach this node, used in place of a wildcard.

    Raises:
        ConfigError: the configured URL is invalid.
    """
    text = text.strip()
    if not text:
        return f"{scheme}://{reachable(http, host)}"
    url = text if "://" in text else f"{scheme}://{text}"
    try:
        parts = urlsplit(url)
        port = parts.port
        _check_host(parts.hostname or "")
        is_valid = parts.scheme in ("http", "https") and port != 0 and not re.search(r"[\s,]", url)
    except ValueError:
        is_valid = False
    if not is_valid or parts.query or parts.fragment or "@" in parts.netloc:
        raise ConfigError(
            f"http_url '{text}' is not a URL at which clients reach this node, such as http://gpu-1:8101 or "
            "http://[2001:db8::1]:8101.",
            field="http_url",
        )
    if not is_wildcard(parts.hostname or ""):
        return url.rstrip("/")
    at = reachable(Address(parts.hostname or "", port or http.port), host)
    return f"{parts.scheme}://{at}{parts.path.rstrip('/')}"


def check_loopback(listen: Address | None) -> None:
    """Raise ConfigError unless the address of unauthenticated peer links is a loopback address."""
    if listen is None or is_loopback(listen.host):
        return
    raise ConfigError(
        f"listen {listen} is not a loopback address and peers are not authenticated (set cluster_key_file, or "
        "tls_cert, tls_key and tls_ca): anyone who reaches it could run code here. Otherwise use a trusted network "
        "and --insecure.",
        field="listen",
    )
