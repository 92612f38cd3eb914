"""Handling of the TLS parameters in a database URL that asyncpg does not cover."""

from __future__ import annotations

import os
import ssl
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from distroml.errors import ConfigError

SYSTEM: Final = "system"
"""The ``sslrootcert`` value that means the system's CAs in libpq. asyncpg would treat it as a file name."""
_UNCHECKED_MODES: Final = ("disable", "allow", "prefer")


def context_for(url: str) -> ssl.SSLContext | None:
    """Return an SSL context for a URL with ``sslrootcert=system``, or None to leave TLS to the driver.

    The result is also None if ``sslmode`` is ``disable``, ``allow`` or ``prefer``.

    Raises:
        ConfigError: a certificate or key file cannot be read. The driver's own error would not name it.
    """
    params = dict(parse_qsl(urlsplit(url).query))
    is_system = params.get("sslrootcert") == SYSTEM
    if params.get("sslmode", "verify-full" if is_system else "prefer") in _UNCHECKED_MODES:
        return None
    for name in ("sslcert", "sslkey") if is_system else ("sslcert", "sslkey", "sslrootcert"):
        if name in params and not os.access(params[name], os.R_OK):
            raise ConfigError(
                f"{name} of database_url, {params[name]}, is missing or cannot be read."
            )
    if not is_system:
        return None
    # Always verify the host name, since anybody can get a certificate from a public CA.
    context = ssl.create_default_context()
    if "sslcert" in params:
        context.load_cert_chain(params["sslcert"], params.get("sslkey"), password="")
    return context
