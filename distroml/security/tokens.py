"""Creates, hashes and redacts API tokens of the form ``dml_<id>_<secret>``.

The prefix lets people and secret scanners recognize one. The id is public. It is the beginning of
the secret's SHA-256, so it also shows when a token was copied wrongly. The secret is 192 random
bits, which no dictionary has: a slow or salted hash would add nothing.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from typing import Final

PREFIX: Final = "dml_"
ID_DIGITS: Final = 16
SECRET_BYTES: Final = 24

_FORM: Final = re.compile(f"{PREFIX}([0-9a-f]{{{ID_DIGITS}}})_([0-9a-f]{{{2 * SECRET_BYTES}}})")


def new_token() -> str:
    """Generate a random token. It becomes valid once a cluster stores its hash."""
    return token_from(secrets.token_bytes(SECRET_BYTES))


def token_from(unguessable: bytes) -> str:
    """Create the token whose secret is the first ``SECRET_BYTES`` of ``unguessable``."""
    secret = unguessable[:SECRET_BYTES].hex()
    return f"{PREFIX}{id_of(digest(secret))}_{secret}"


def hash_of(token: str) -> str:
    """Validate a token's format and return the SHA-256 of its secret.

    Raises:
        ValueError: it is not a complete token.
    """
    parts = _FORM.fullmatch(token)
    if parts is None or id_of(sha256 := digest(parts[2])) != parts[1]:
        raise ValueError("not a complete token")
    return sha256


def redacted(text: str) -> str:
    """Return ``text`` with the secret of every token redacted."""
    return _FORM.sub(rf"{PREFIX}\1_REDACTED", text)


def id_of(sha256: str) -> str:
    """Return the id of the token with this hash."""
    return sha256[:ID_DIGITS]


def digest(secret: str) -> str:
    """Return the SHA-256 hex digest that is stored in place of a secret."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()
