"""The ticket in the address that ``distroml-run`` prints, with which its user's browser signs in.

Terminal output reaches logs that others read, so a ticket opens nothing by itself. It counts only on a connection from
the node's own Unix user. It keeps out those whom that user's programs pass on, such as a proxy or a forwarded port.
"""

from __future__ import annotations

import hmac
import re
from typing import Final

DIGITS: Final = 12
PATTERN: Final = f"[0-9a-f]{{{DIGITS}}}"
_IN_PATH: Final = re.compile(f"/{PATTERN}(?:/|$)")


def ticket_of(token_sha256: str) -> str:
    """Return the ticket that stands for the token with this hash. It reveals nothing of either."""
    return hmac.digest(token_sha256.encode(), b"ticket", "sha256").hex()[:DIGITS]


def without_ticket(path: str) -> str:
    """Return a request's path without a leading ticket, right or wrong, so that the address also serves as the API's."""
    found = _IN_PATH.match(path)
    return f"/{path[found.end() :]}" if found else path
