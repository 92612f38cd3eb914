"""Rate and concurrency limits on requests. Both reject excess requests instead of queueing them."""

from __future__ import annotations

import math
from collections import OrderedDict

from msgspec import Struct

from distroml.common.lru import trim
from distroml.errors import TooManyRequests

BURST_S = 10.0
"""The burst capacity of a token bucket, in seconds' worth of requests."""
MAX_BUCKETS = 16_384
"""The maximum number of token buckets. The least recently used one is evicted first."""


class _Bucket(Struct, gc=False):
    """A token bucket: the number of requests that remained at the time ``at_s``."""

    left: float
    at_s: float


class RateLimit:
    """A rate limiter with one token bucket per key.

    Args:
        what: the type of the keys, such as "address", for error messages and metrics.
        per_s: the allowed requests per second and key, or 0 for no limit.
    """

    def __init__(self, what: str, per_s: float) -> None:
        self.what = what
        self.refused = 0
        self._per_s = per_s
        self._burst = max(1.0, per_s * BURST_S)
        self._buckets: OrderedDict[str, _Bucket] = OrderedDict()

    def take(self, key: str, now_s: float) -> None:
        """Count a request against the key's limit, or raise TooManyRequests. Rejected requests do not count."""
        if not self._per_s:
            return
        bucket = self._buckets.get(key) or self._add(key, now_s)
        self._buckets.move_to_end(key)
        left = bucket.left + (now_s - bucket.at_s) * self._per_s
        if left < 1:
            self.refused += 1
            wait_s = math.ceil((1 - left) / self._per_s)
            raise TooManyRequests(
                f"This {self.what} sends more than {self._per_s:g} requests a second, the node's "
                f"--{self.what}-rate-limit; nothing was done. Try again in {wait_s} s.",
                retry_after_s=wait_s,
            )
        bucket.left, bucket.at_s = (left if left < self._burst else self._burst) - 1, now_s

    def _add(self, key: str, now_s: float) -> _Bucket:
        trim(self._buckets, MAX_BUCKETS - 1)
        return self._buckets.setdefault(key, _Bucket(self._burst, now_s))


class Gate:
    """A limit of ``most`` concurrent permits, shared fairly among authenticated callers.

    Such a caller gets a permit only while more permits are free than it already holds, so it can hold about half of
    them. ``what`` names the limited resource, such as "streams", in error messages and metrics.
    """

    def __init__(self, what: str, most: int) -> None:
        self.what = what
        self.refused = 0
        self.inside = 0
        self._most = most
        self._held: dict[str, int] = {}

    def acquire(self, subject: str) -> None:
        """Acquire a permit, or raise TooManyRequests. Anonymous callers are bound only by the total limit."""
        held, free = self._held.get(subject, 0), self._most - self.inside
        if free <= (held if subject else 0):
            self.refused += 1
            reached = (
                f"You have {held} {self.what} open at this node, which is your share"
                if free
                else f"This node already serves {self._most} {self.what}, which is its limit"
            )
            raise TooManyRequests(f"{reached}; try again shortly or at another node.")
        self.inside += 1
        self._held[subject] = held + 1

    def release(self, subject: str) -> None:
        self.inside -= 1
        if held := self._held.pop(subject) - 1:
            self._held[subject] = held


class Share(Struct, frozen=True, gc=False):
    """A context manager that holds one permit of a ``Gate`` for a caller."""

    gate: Gate
    subject: str

    def enter(self) -> Share:
        """Return this context manager. Entering it raises TooManyRequests if no permit is available."""
        return self

    def __enter__(self) -> None:
        self.gate.acquire(self.subject)

    def __exit__(self, *exception: object) -> None:
        self.gate.release(self.subject)
