"""The settings that name the archive's database. No message quotes the URL: it might hold a password."""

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
    """Raises ConfigError for what can be seen without a connection."""
    if not (settings.database_url or settings.database_password_file):
        return
    if problem := _problem_with(settings.database_url):
        raise ConfigError(f"database_url {problem}.", field="database_url")
    if importlib.util.find_spec("asyncpg") is None:
        raise ConfigError(
            "database_url needs asyncpg: pip install 'distroml[postgres]'.", field="database_url"
        )
    password_of(settings)


def dsn_of(url: str) -> str:
    """The URL as the driver can read it. Python's newer ``urlsplit`` refuses an IPv6 address behind another host, so such a list
    becomes the parameter ``host``."""
    if not (found := _HOSTS_WITH_IPV6.fullmatch(url)):
        return url
    start, hosts, path, query = found.groups()
    return f"{start}{path}?{query}{'&' * bool(query)}host={hosts}"


def password_of(settings: NodeSettings) -> str:
    """What the password's file holds now; empty without one. Raises ConfigError."""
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
    """The file of the private key with which the node signs in; empty without one."""
    return dict(parse_qsl(urlsplit(dsn_of(settings.database_url)).query)).get("sslkey", "")


def _problem_with(url: str) -> str:
    if not url:
        return f"is missing beside database_password_file; {_FORM}"
    if _PASSWORD.search(url):
        return "has a password, which others could see; put it in a file and name that with --database-password-file"
    try:
        parts = urlsplit(dsn_of(url))
        parameters = dict(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=True))
        listed = found[2] if (found := _HOSTS_WITH_IPV6.fullmatch(url)) else parts.netloc
        hosts = [urlsplit(f"//{one}") for one in listed.rpartition("@")[2].split(",")]
        has_host = all(one.port != 0 and one.hostname for one in hosts)
        has_host = has_host or ("host" in parameters and not found)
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
