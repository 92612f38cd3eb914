"""Validates the settings of the PostgreSQL archive.

Error messages never quote the URL, because it might contain a password.
"""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from distroml.common.text.decoding import Unreadable, decode
from distroml.errors import ConfigError
from distroml.node.config.settings import NodeSettings
from distroml.security.credentials import read_private

_CHOICES: Final = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "target_session_attrs": ("any", "primary", "read-write"),
}
_PARAMETERS: Final = ("host", "port", "user", "sslrootcert", "sslcert", "sslkey", *_CHOICES)
_PASSWORD: Final = re.compile(r"://.*:.*@|password=", re.IGNORECASE)
_HOSTS_WITH_IPV6: Final = re.compile(r"(\w+://(?:[^/?]*@)?)([^/?@]*,\[[^/?@]*)([^?]*)\??(.*)")
_FORM: Final = "write it as postgresql://USER@HOST:5432/DATABASE"


def check_database(settings: NodeSettings) -> None:
    """Validate the database settings without connecting. Raise ConfigError if they are invalid."""
    if not (settings.database_url or settings.database_password_file):
        return
    if problem := _problem_with(settings.database_url):
        raise ConfigError(f"database_url {problem}.", field="database_url")
    if importlib.util.find_spec("asyncpg") is None:
        raise ConfigError(
            "database_url needs asyncpg: pip install '.[postgres]' in DistroML's repository.",
            field="database_url",
        )
    password_of(settings)


def dsn_of(url: str) -> str:
    """Convert a database URL to a DSN that asyncpg can parse.

    Newer versions of ``urlsplit`` reject a host list with an IPv6 address after the first host, so such a list is moved
    to the ``host`` parameter.
    """
    if not (match := _HOSTS_WITH_IPV6.fullmatch(url)):
        return url
    start, hosts, path, query = match.groups()
    return f"{start}{path}?{query}{'&' * bool(query)}host={hosts}"


def password_of(settings: NodeSettings) -> str:
    """Read the database password from its file, or return "" if no file is configured.

    Raise ConfigError if the file is unusable.
    """
    if not settings.database_password_file:
        return ""
    field, path = "database_password_file", Path(settings.database_password_file).expanduser()
    try:
        password = decode(read_private(path, what=field, field=field)).strip("\n")
    except Unreadable:
        password = ""
    if not password or "\n" in password:
        raise ConfigError(f"{field} {path} must have one line of text: the password.", field=field)
    return password


def key_file_of(settings: NodeSettings) -> str:
    """Return the path of the TLS client key (``sslkey``) in the database URL, or ""."""
    return dict(parse_qsl(urlsplit(dsn_of(settings.database_url)).query)).get("sslkey", "")


def _problem_with(url: str) -> str:
    if not url:
        return f"is missing beside database_password_file; {_FORM}"
    if _PASSWORD.search(url):
        return "has a password, which others could see; put it in a file and name that with --database-password-file"
    try:
        parts = urlsplit(dsn_of(url))
        parameters = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=True))
        host_list = match[2] if (match := _HOSTS_WITH_IPV6.fullmatch(url)) else parts.netloc
        hosts = [urlsplit(f"//{entry}") for entry in host_list.rpartition("@")[2].split(",")]
        has_host = all(host.port != 0 and host.hostname for host in hosts)
        has_host = has_host or ("host" in parameters and not match)
    except ValueError:
        return f"has a wrong host, port or parameter; {_FORM}"
    if parts.scheme not in ("postgresql", "postgres") or not has_host or not parts.path[1:]:
        return f"does not name a host and a database of PostgreSQL; {_FORM}"
    for name, value in parameters.items():
        if name not in _PARAMETERS:
            return f"has the unknown parameter {name!r}; there are: {', '.join(_PARAMETERS)}"
        if value not in _CHOICES.get(name, (value,)):
            return f"has a wrong {name}; choose one of: {', '.join(_CHOICES[name])}"
    return ""
