"""The client's retry policy: which node to try next, how long to wait, and when to give up.

The policy does no I/O; the caller supplies the time and random numbers. ``Transport`` gets an attempt from
``Failover.next`` and reports a failure to ``Failover.failed``. Nodes are tried in turn, starting with the last one that
responded. The client backs off (exponentially, with jitter) only after a full round, so one dead node adds no wait.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from msgspec import Struct

from distroml.errors import ConfigError, DistroMLError, OutcomeUnknown, Unavailable

DEFAULT_PORT = 8101
DEFAULT_URL = f"http://127.0.0.1:{DEFAULT_PORT}"
UNTRUSTED = "its certificate is not trusted"
MAX_URLS = 64
MAX_ATTEMPTS = 512
"""Maximum number of attempts per call, regardless of its deadline."""
MAX_THROTTLED = 10
"""Maximum retries per call after a 429. Some limits, such as the one on stored jobs, do not clear with time."""
BACKOFF_BASE_S = 0.1
BACKOFF_CAP_S = 2.0
_URL = re.compile(r"https?://(\[[0-9A-Fa-f:.]+\]|[^\s:/\[\]@?#]+)(:\d{1,5})?(/[^\s?#]*)?\Z")
UNREACHED_ROUNDS = 4
"""Number of rounds through all nodes after which a call fails early if none accepted a connection.

These rounds take about a second.
"""


def parse_urls(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of base URLs. ``host:port`` means ``http://host:port``.

    Raises:
        ConfigError: the list is empty or too long, or an entry is not an HTTP or HTTPS URL.
    """
    urls: list[str] = []
    for part in text.split(","):
        url = part.strip().rstrip("/")
        if not url:
            continue
        if "://" not in url:
            url = f"http://{url}"
        if not _URL.match(url):
            raise ConfigError(
                f"{part.strip()!r} is not a node's URL; write it like {DEFAULT_URL} "
                "(several are separated by commas).",
                field="url",
            )
        if url not in urls:
            urls.append(url)
    if not 1 <= len(urls) <= MAX_URLS:
        raise ConfigError(
            f"Name 1 to {MAX_URLS} nodes in --url or DISTROML_URL, for example {DEFAULT_URL}.",
            field="url",
        )
    return tuple(urls)


class Attempt(Struct, frozen=True):
    """A planned request: sleep for ``wait_s``, then contact ``url`` with a timeout of ``timeout_s``."""

    url: str
    wait_s: float
    timeout_s: float


class Failover:
    """The retry state of one call, which schedules its attempts across the nodes.

    Args:
        urls: the nodes' URLs, without duplicates.
        start: the index of the node to try first.
        deadline: the time by which the call must finish, on the caller's clock.
        random: a source of uniform random numbers in [0, 1).
        persist: retry until the deadline even if no node is reachable, as during a cluster restart.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        start: int,
        deadline: float,
        random: Callable[[], float],
        persist: bool = False,
    ) -> None:
        self._urls = urls
        self._start = start % len(urls)
        self._deadline = deadline
        self._random = random
        self._persist = persist
        self._attempts = 0
        self._failures: dict[str, str] = {}
        self._reached = False
        self._maybe_done = False
        self._retry_after_s = 0.0
        self._refusal: DistroMLError | None = None
        self._throttled = 0

    @property
    def index(self) -> int:
        """Index of the node of the latest attempt."""
        return (self._start + max(0, self._attempts - 1)) % len(self._urls)

    def next(self, now: float) -> Attempt | None:
        """Return the next attempt, or ``None`` if the call should give up."""
        if self._refusal is not None:
            return self._retry_throttled(now)
        round_number, position = divmod(self._attempts, len(self._urls))
        if self._attempts >= MAX_ATTEMPTS or now >= self._deadline:
            return None
        if round_number >= UNREACHED_ROUNDS and not (self._reached or self._persist):
            return None
        wait_s = 0.0
        if position == 0 and round_number > 0:
            wait_s = self._backoff_s(round_number - 1)
            self._retry_after_s = 0.0
        if now + wait_s >= self._deadline:
            return None
        url = self._urls[(self._start + self._attempts) % len(self._urls)]
        self._attempts += 1
        return Attempt(url, wait_s, self._deadline - now - wait_s)

    def failed(
        self, why: str, *, reached: bool, maybe_done: bool = False, retry_after_s: float = 0.0
    ) -> None:
        """Record that the latest attempt failed.

        Args:
            why: a short explanation, shown to the user next to the URL.
            reached: whether a connection was established.
            maybe_done: whether the node may have processed the request.
            retry_after_s: the delay that the node requested.
        """
        self._failures[self._urls[self.index]] = why
        self._reached = self._reached or reached
        self._maybe_done = self._maybe_done or maybe_done
        self._retry_after_s = max(self._retry_after_s, min(retry_after_s, BACKOFF_CAP_S))

    def throttled(self, refusal: DistroMLError, retry_after_s: float) -> None:
        """Record a 429, so that the same node is retried after the full delay if the deadline allows."""
        self.failed(refusal.detail, reached=True)
        self._refusal, self._retry_after_s = refusal, retry_after_s
        self._throttled += 1

    def renew(self, deadline: float) -> None:
        """Reset the retry state with a new deadline after a stream has worked. Retries start at the next node."""
        self._start, self._attempts, self._deadline = self.index, 1, deadline
        self._failures.clear()
        self._retry_after_s, self._throttled = 0.0, 0

    def error(self, what: str, key: str | None = None) -> DistroMLError:
        """Return the exception for a call that gave up, listing every URL tried and why it failed.

        Args:
            what: the request, such as ``GET /api/jobs``.
            key: the Idempotency-Key of a write, None for a read.
        """
        tried = "; ".join(f"{url} ({why})" for url, why in self._failures.items())
        if not tried:
            tried = ", ".join(self._urls) + " (no time was left to ask)"
        if key is not None and self._maybe_done:
            return OutcomeUnknown(
                f"{what}: it is not known whether this took effect. Tried {tried}. "
                f"Retry with Idempotency-Key {key}; it then takes effect at most once.",
                idempotency_key=key,
                urls=list(self._urls),
            )
        return self._refusal or Unavailable(
            f"{what}: no node responded. Tried {tried}.{self._advice()}", urls=list(self._urls)
        )

    def _advice(self) -> str:
        if any(why.startswith(UNTRUSTED) for why in self._failures.values()):
            return ""  # a server is running, and the failure already includes advice
        advice = (
            " Check that distroml-node runs there, or name other nodes with --url or DISTROML_URL."
        )
        for url in () if self._reached else self._urls:
            if (parts := _URL.match(url)) and not (parts[2] or parts[3]):
                return f"{advice} A node's usual port has to be written: {url}:{DEFAULT_PORT}."
        return advice

    def _retry_throttled(self, now: float) -> Attempt | None:
        # Add jitter, so that clients that were throttled together do not retry together.
        wait_s = self._backoff_s(self._throttled - 1) + BACKOFF_BASE_S * self._random()
        if self._throttled > MAX_THROTTLED or now + wait_s >= self._deadline:
            return None
        self._refusal, self._retry_after_s = None, 0.0
        return Attempt(self._urls[self.index], wait_s, self._deadline - now - wait_s)

    def _backoff_s(self, exponent: int) -> float:
        full = min(BACKOFF_CAP_S, BACKOFF_BASE_S * 2.0 ** min(exponent, 16))
        return max(self._retry_after_s, full * (0.5 + 0.5 * self._random()))
