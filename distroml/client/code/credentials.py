"""Recognizes the secret files that ``distroml token`` and ``distroml certs`` make.

They are made in the current directory, which is also what a submit sends to where others can read it.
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
"""None of them is larger, so most files need not be opened."""


def is_credential(file: Path) -> bool:
    """Whether a small file is a token, a cluster key, or the private key of a node or of its CA."""
    text = recoded(file.read_bytes()).decode(errors="replace").strip()
    if "PRIVATE KEY-----" in text:
        return _is_of_a_cluster(file.with_suffix(".crt"))
    return text.startswith(KEY_HEADING) or _is_token(text)


def may_be_credential(data: bytes) -> bool:
    """As ``is_credential``, for contents that have no certificate beside them to tell."""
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
    """Looks for the URI in its bytes, since a client need not have a library that parses them."""
    try:
        chain = certificates_in(read_public(certificate, what="certificate", field="code"))
        return any(URI_SCHEME.encode() in ssl.PEM_cert_to_DER_cert(one) for one in chain)
    except (ConfigError, ValueError):
        return False
