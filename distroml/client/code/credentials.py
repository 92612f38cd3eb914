"""Detection of the secret files that ``distroml token`` and ``distroml certs`` create.

They are often created in the current directory, which ``submit`` uploads to where others can read it.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

from distroml.common.text.decoding import recoded
from distroml.errors import ConfigError
from distroml.security import tokens
from distroml.security.credentials import KEY_HEADING, URI_SCHEME, read_public
from distroml.security.trust import certificates_in

MAX_CREDENTIAL_BYTES: Final = 512
"""Maximum size of a credential file. Larger files need not be opened."""


def is_credential(file: Path) -> bool:
    """Return whether a small file is a token, a cluster key, or the private key of a node or of its CA."""
    text = recoded(file.read_bytes()).decode(errors="replace").strip()
    if "PRIVATE KEY-----" in text:
        return _is_of_a_cluster(file.with_suffix(".crt"))
    return text.startswith(KEY_HEADING) or _is_token(text)


def may_be_credential(data: bytes) -> bool:
    """Return whether ``data`` looks like a token, a cluster key or a private key.

    Unlike in ``is_credential``, any private key counts, since there is no certificate to check it against.
    """
    if len(data) > MAX_CREDENTIAL_BYTES:
        return False
    text = recoded(data).decode(errors="replace").strip()
    return "PRIVATE KEY-----" in text or text.startswith(KEY_HEADING) or _is_token(text)


def _is_token(text: str) -> bool:
    try:
        tokens.hash_of(text)
    except ValueError:
        return False
    return True


def _is_of_a_cluster(certificate: Path) -> bool:
    """Return whether a certificate was issued for a DistroML cluster.

    The raw bytes are searched for the URI scheme, since a client may have no library that parses certificates.
    """
    try:
        chain = certificates_in(read_public(certificate, what="certificate", field="code"))
        return any(URI_SCHEME.encode() in ssl.PEM_cert_to_DER_cert(pem) for pem in chain)
    except (ConfigError, ValueError):
        return False
