"""What the driver does not do with the TLS parameters of a database's URL."""

from __future__ import annotations

import os
import ssl
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from distroml.errors import ConfigError

SYSTEM: Final = "system"
"""As ``sslrootcert``, libpq takes it for the system's authorities, and asyncpg for the name of a file."""
_UNCHECKED_MODES: Final = ("disable", "allow", "prefer")


def context_for(url: str) -> ssl.SSLContext | None:
    """For ``sslrootcert=system``; None leaves TLS to the driver.

    Raises:
        ConfigError: a file cannot be read; the driver would not say which.
    """
    given = dict(parse_qsl(urlsplit(url).query))
    is_system = given.get("sslrootcert") == SYSTEM
    if given.get("sslmode", "verify-full" if is_system else "prefer") in _UNCHECKED_MODES:
        return None
    for name in ("sslcert", "sslkey") if is_system else ("sslcert", "sslkey", "sslrootcert"):
        if name in given and not os.access(given[name], os.R_OK):
            raise ConfigError(
                f"{name} of database_url, {given[name]}, is missing or cannot be read."
            )
    if not is_system:
        return None
    # It always checks the host's name: anybody can have a certificate of these authorities.
    context = ssl.create_default_context()
    if "sslcert" in given:
        context.load_cert_chain(given["sslcert"], given.get("sslkey"), password="")
    return context
