"""Checks that secrets are sent only over loopback, or over TLS to a server with a trusted CA."""

from __future__ import annotations

import ipaddress
import re
import ssl
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from distroml.common.text.decoding import recoded
from distroml.errors import ConfigError
from distroml.security.credentials import read_public

MAX_BUNDLE_BYTES: Final = 2**20
"""The size limit of a CA bundle; enough for all public CAs."""
_CERTIFICATE: Final = re.compile(
    rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----"
)


def is_loopback(host: str) -> bool:
    """Return whether a host is literally a loopback name or address, without resolving it."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_confidential(url: str) -> bool:
    """Return whether ``url`` is safe for secrets: it uses HTTPS, or HTTP to a loopback host."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    if not parts.hostname:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))


def certificates_in(pem: bytes) -> list[str]:
    """Extract the certificates from PEM data, ignoring comments and keys."""
    return [certificate.decode() for certificate in _CERTIFICATE.findall(recoded(pem))]


def read_authorities(path: Path, *, field: str) -> str:
    """Read and validate a CA file, and return its certificates as PEM.

    Raises:
        ConfigError: it cannot be read, or has none.
    """
    raw = read_public(path, what="CA file", field=field, max_bytes=MAX_BUNDLE_BYTES)
    pem = "\n".join(certificates_in(raw))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except (ssl.SSLError, ValueError):
        raise ConfigError(
            f"CA file {path} holds no readable certificate; it must be PEM, like the ca.crt of 'distroml certs init'.",
            field=field,
        ) from None
    return pem


def trusting(authorities: str) -> ssl.SSLContext | bool:
    """Return aiohttp's ``ssl`` argument that trusts only these CAs, or the system's if empty."""
    return ssl.create_default_context(cadata=authorities) if authorities else True
