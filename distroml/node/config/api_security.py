"""Loads the API's TLS and OIDC settings, and checks that an exposed API is protected."""

from __future__ import annotations

import importlib.util
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

from distroml.consensus.transport.peers import Address
from distroml.errors import ConfigError
from distroml.node.config.settings import NodeSettings
from distroml.security.claims import Grant, project_role
from distroml.security.identity_provider import OidcSettings
from distroml.security.server_certificate import ServerCertificate
from distroml.security.trust import is_confidential, is_loopback, read_authorities

DEFAULT_SCOPES = "openid profile email offline_access"


def certificate_of(settings: NodeSettings) -> ServerCertificate | None:
    """Return the API's TLS certificate, or None for plain HTTP.

    The peer links' certificate is the fallback only if ``https`` is set.
    """
    if settings.https_cert and settings.https_key:
        return ServerCertificate(_path(settings.https_cert), _path(settings.https_key))
    if settings.https_cert or settings.https_key:
        missing = "https_key" if settings.https_cert else "https_cert"
        raise ConfigError(
            f"https_cert and https_key must be set together; set {missing} too.", field=missing
        )
    if not settings.https:
        return None
    if not settings.tls_cert:
        raise ConfigError(
            "https needs a certificate: set https_cert and https_key, or tls_cert, tls_key and tls_ca. "
            "'distroml certs' makes them.",
            field="https",
        )
    return ServerCertificate(_path(settings.tls_cert), _path(settings.tls_key), setting="tls")


def certificate_warning(certificate: ServerCertificate | None, http_url: str) -> str:
    """Return a warning if the certificate does not cover the host in ``http_url``, else "".

    This is not an error, since a proxy with its own certificate may serve that URL.
    """
    host = urlsplit(http_url).hostname or ""
    if certificate is None or certificate.covers(host):
        return ""
    return (
        f"the API's certificate {certificate.path} does not include {host}, so clients refuse it at {http_url}; "
        f"make one with 'distroml certs node --host {host}', or set --http-url to a name that it has"
    )


def check_guarded(http: Address, *, tls: bool, tokens: bool) -> None:
    """Raise ConfigError if the API listens beyond loopback without both TLS and tokens."""
    if is_loopback(http.host) or (tls and tokens):
        return
    missing = [] if tls else ["no TLS (set --https, or --https-cert and --https-key)"]
    missing += [] if tokens else ["no tokens (set --auth)"]
    who = "reads a token on the network" if tokens else "reaches it"
    raise ConfigError(
        f"http {http} is not a loopback address and the API has {' and '.join(missing)}: anyone who {who} "
        "could run code here. Otherwise use a trusted network and --insecure.",
        field="http",
    )


def oidc_of(settings: NodeSettings) -> OidcSettings | None:
    """Validate and return the OIDC settings, or None if no issuer is set.

    The identity provider is not contacted, so a node can start while it is unavailable.
    """
    if not settings.oidc_issuer:
        for name in NodeSettings.__struct_fields__:
            if name.startswith("oidc_") and getattr(settings, name):
                raise ConfigError(
                    f"{name} has no effect without oidc_issuer; set that too.", field=name
                )
        return None
    if not is_confidential(settings.oidc_issuer) or re.search(
        r"[\s?#@]|/\.well-known/", settings.oidc_issuer
    ):
        raise ConfigError(
            "oidc_issuer must be the https:// URL that the provider's tokens have as 'iss', such as "
            "https://sso.example/realms/research, without a user, a query or /.well-known.",
            field="oidc_issuer",
        )
    if not (settings.oidc_client_id or settings.oidc_audience):
        raise ConfigError(
            "oidc_issuer needs oidc_client_id or oidc_audience, or tokens made for any other service would be accepted here.",
            field="oidc_client_id",
        )
    if not all(map(importlib.util.find_spec, ("jwt", "cryptography"))):
        raise ConfigError(
            "oidc_issuer needs PyJWT: pip install '.[oidc]' in DistroML's repository.",
            field="oidc_issuer",
        )
    grants = tuple(
        _grant(entry.strip()) for entry in settings.oidc_roles.split(",") if entry.strip()
    )
    ca_file = settings.oidc_ca
    return OidcSettings(
        issuer=settings.oidc_issuer,
        client_id=settings.oidc_client_id,
        audience=settings.oidc_audience or settings.oidc_client_id,
        scopes=" ".join(settings.oidc_scopes.replace(",", " ").split()) or DEFAULT_SCOPES,
        roles_claim=settings.oidc_roles_claim or ("groups" if grants else "distroml_roles"),
        grants=grants,
        public_client_secret=settings.oidc_public_client_secret,
        session_s=settings.oidc_session_s,
        authorities=read_authorities(_path(ca_file), field="oidc_ca") if ca_file else "",
    )


def _grant(text: str) -> Grant:
    group, _, role_text = (part.strip() for part in text.rpartition("="))
    role = project_role(role_text)
    if not group or role is None or re.search(r"=\S+:", group):  # the regex detects a missing comma
        raise ConfigError(
            f"oidc_roles: {text!r} must be GROUP=PROJECT:ROLE, such as ml-team=vision:submit or ops=*:admin. "
            "The roles are read, submit and admin; entries are separated by commas.",
            field="oidc_roles",
        )
    return Grant(group, *role)


def _path(value: str) -> Path:
    return Path(os.path.expanduser(value))
