"""Interprets the responses of the Hugging Face Hub."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from yarl import URL

from distroml.runtime.storage.stores.redaction import redacted
from distroml.runtime.storage.stores.retrying import asked_wait_s

WINDOW_S = 300.0
"""The length of the Hub's rate limit window, and so the longest useful wait."""
USUAL_WAIT_S = 5.0
"""The wait after an HTTP 429 that does not specify one."""

_REDIRECTS: Final = (301, 302, 303, 307, 308)
_RESET: Final = re.compile(r";\s*t\s*=\s*(\d+)")
_NEXT: Final = re.compile(r'<([^>]*)>\s*;\s*rel="?next\b')
_GIVE_TOKEN: Final = (
    "set HF_TOKEN in the environment of the nodes, or of a process that reads it itself"
)


class Response(NamedTuple):
    url: URL
    """The URL that was requested."""
    status: int
    headers: Mapping[str, str]
    """The response headers, with case-insensitive keys."""
    body: bytes

    @property
    def code(self) -> str:
        return self.headers.get("x-error-code", "")

    @property
    def location(self) -> URL | None:
        """The redirect target, or None. It is not normalized, since it may be signed."""
        if self.status not in _REDIRECTS or "location" not in self.headers:
            return None
        return self.url.join(URL(self.headers["location"], encoded=True))

    @property
    def next_page(self) -> URL | None:
        """The URL of the next page, or None. Only the link's query is used, since mirrors forward the Hub's own links."""
        match = _NEXT.search(self.headers.get("link", ""))
        if match is None:
            return None
        return URL(f"{self.url.with_query(None)}?{match[1].partition('?')[2]}", encoded=True)

    @property
    def is_transient(self) -> bool:
        return self.status in (408, 429) or self.status >= 500


def wait_s(response: Response, now: float) -> float:
    """Return the number of seconds to wait after an HTTP 429 response."""
    reset = _RESET.search(response.headers.get("ratelimit", ""))
    asked_s = (
        float(reset[1]) if reset else asked_wait_s(response.headers.get("retry-after", ""), now)
    )
    return min(asked_s or USUAL_WAIT_S, WINDOW_S)


def refusal(response: Response, token: str) -> str:
    """Return a clause for an error message that explains why the Hub refused a request and what to do."""
    message = redacted(response.headers.get("x-error-message", ""), [token])
    if response.code == "GatedRepo":
        account = "the account of the token" if token else f"your account, and {_GIVE_TOKEN}"
        return f"the repository is gated. Accept its terms on its page with {account}"
    if response.code == "RevisionNotFound":
        return (
            "the repository has no such branch, tag or commit. Write a slash in the name of a branch as %2F; if "
            "its history was rewritten, register it again"
        )
    if response.status == 401 and token and response.code != "RepoNotFound":
        return (
            "the token is not accepted. One that 'hf auth login' got through a browser expires, and is renewed only "
            "where huggingface_hub is installed and may write its files. Set HF_TOKEN to a user access token from the hub's settings, which lasts"
        )
    if response.status == 401 or response.code == "RepoNotFound":
        advice = "use a token that may read it" if token else _GIVE_TOKEN
        return f"there is no such repository, or it is private. Correct its name, or {advice}"
    return f"it refused (HTTP {response.status}){f': {message}' if message else ''}".rstrip(".")
