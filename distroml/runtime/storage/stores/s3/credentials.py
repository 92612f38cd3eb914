"""Restriction of S3 requests to the credentials in the node's configured credentials file.

aiobotocore tries the environment, roles and instance metadata before a file, which could sign
requests with an unintended account.
"""

from __future__ import annotations

import configparser
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from distroml.errors import ConfigError, StoreError

_STATIC = "shared-credentials-file"
_NAMED = (
    _STATIC,
    "assume-role",
    "assume-role-with-web-identity",
    "sso",
    "login",
    "custom-process",
)
"""The credential providers that a section of such a file can use, by aiobotocore's names."""


def from_file_only(session: Any, path: str) -> None:
    """Restrict an aiobotocore session to the credentials of its profile in the file at ``path``.

    Raises:
        StoreError: the file cannot be used, or has no such section.
    """
    profile = session.get_config_variable("profile") or "default"
    section = _section(path, profile)
    session.set_config_variable("credentials_file", path)
    # An explicit profile takes precedence over roles in the environment.
    session.set_config_variable("profile", profile)
    resolver = session.get_component("credential_provider")
    named = [provider for provider in resolver.providers if provider.METHOD in _NAMED]
    if "role_arn" not in section:  # otherwise its keys only serve to assume the role
        named.sort(key=lambda provider: provider.METHOD != _STATIC)
    resolver.providers = named


def _section(path: str, name: str) -> Mapping[str, str]:
    from distroml.security.credentials import read_private

    try:
        data = read_private(Path(path), what="S3 credentials file", field="s3_credentials_file")
    except ConfigError as error:
        raise StoreError(error.detail) from None
    parser = configparser.RawConfigParser(default_section="")
    try:
        parser.read_string(data.decode())
    except (configparser.Error, UnicodeDecodeError):  # their messages quote the file
        raise StoreError(
            f"The S3 credentials file {path} cannot be read: it needs sections such as [default] with lines such as "
            "aws_access_key_id = …"
        ) from None
    if not parser.has_section(name):
        raise StoreError(
            f"The S3 credentials file {path} has no section [{name}]: add it, or name another one with --s3-profile."
        )
    return parser[name]
