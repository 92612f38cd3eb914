"""Authentication of requests, and revalidation of callers during long-lived responses.

Checking a known token costs one hash and one lookup, and less on a connection that has sent it before. Only unknown
tokens take the slow path and count against the address, so a stranger behind the same proxy cannot lock out valid
tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import itertools
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from aiohttp import hdrs, web

from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, TooManyRequests, Unauthorized, Unavailable
from distroml.http.auth.attempts import Attempts
from distroml.http.auth.browser import BrowserSignIn
from distroml.http.auth.lease import LEASE_S, RENEW_AFTER_S, Lease
from distroml.http.auth.own_user import OWN_SESSION, is_from_own_user
from distroml.model import Event, levels
from distroml.model.accounts import ANYBODY, NOBODY, Caller, Token, TokenStatus
from distroml.model.commands import Entry, Outcome
from distroml.model.commands.accounts import InstallAdminToken
from distroml.security import tickets, tokens

COOKIE: Final = "distroml_session"
USE_RESOLUTION_S: Final = 600.0
"""The minimum interval between replicated updates of a token's last use."""
IDLE_RENEWALS: Final = 20
"""The number of times that an idle node renews its lease within ``stale_reads_s``."""

BELOW_LEVEL: Final = (
    "This node is configured to require tokens, but the cluster cannot have any until its upgrade is "
    "finished. Run 'distroml upgrade finish' at a node that was started without --auth, "
    "--admin-token-file and OpenID Connect."
)
_SIGNED_OUT: Final = "This browser session has ended; sign in again."

_log = logging.getLogger(__name__)


class _Node(Protocol):
    @property
    def name(self) -> str: ...
    def state(self) -> ClusterState: ...
    def caught_up(self) -> bool: ...
    async def read_barrier(self, timeout_s: float) -> None: ...


class LastToken:
    """The token that was last accepted on a connection. It is dropped with the connection."""

    __slots__ = ("caller", "header", "token")

    def __init__(self) -> None:
        self.header = ""
        self.token: Token | None = None
        self.caller = NOBODY


class Authenticator:
    """Checks credentials against one node's copy of the replicated state.

    Args:
        stale_reads_s: how long reads and streams continue while this node is cut off.
        verify_jwt: checks bearer values that are not the cluster's own tokens.
        browser_sign_in: None where browsers cannot sign in at an identity provider.
    """

    def __init__(
        self,
        node: _Node,
        *,
        stale_reads_s: float = LEASE_S,
        verify_jwt: Callable[[str], Awaitable[Caller]] | None = None,
        browser_sign_in: BrowserSignIn | None = None,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.closed = False
        """Whether to require credentials even if the replicated state does not require them yet."""
        self.stale_reads_s = stale_reads_s
        self.browser_sign_in = browser_sign_in
        self._node = node
        self._verify_jwt = verify_jwt
        self._clock = clock
        self._monotonic = monotonic
        self._lease = Lease(node.read_barrier, monotonic)
        self._attempts = Attempts()
        self._used_at: dict[str, float] = {}
        self._accounts = node.state().accounts
        self._changed = asyncio.Event()

    @property
    def required(self) -> bool:
        """Whether callers need credentials. It may become true at any time."""
        return self.closed or self._node.state().accounts.required

    @property
    def cookie(self) -> str:
        """The name of the session cookie. Browsers share cookies across ports, so each cluster has its own name.

        The name is derived from the cluster's first token. It never changes, because that token's record is retained
        even after revocation.
        """
        first = next(iter(self._node.state().accounts.tokens), "")
        return f"{COOKIE}_{tokens.digest(first)[:8]}"

    def recognize(
        self, request: web.BaseRequest, last: LastToken, max_age_s: float
    ) -> Caller | None:
        """Return the cached caller if the request repeats the last token accepted on its connection.

        This is the fast path of ``authenticate``. It returns None if the token differs, its record has changed, or the
        lease is older than ``max_age_s``.
        """
        token, header = last.token, request.headers.get(hdrs.AUTHORIZATION, "")
        # Compare in constant time, because callers behind a proxy share connections.
        if token is None or not (header.isascii() and hmac.compare_digest(header, last.header)):
            return None
        is_unchanged = self._node.state().accounts.tokens.get(token.token_id) is token
        if not (is_unchanged and self._lease.holds(max_age_s)):
            return None
        self._note_use(token)
        return last.caller

    async def authenticate(
        self,
        request: web.BaseRequest,
        address: str,
        *,
        max_age_s: float = LEASE_S,
        last: LastToken | None = None,
    ) -> Caller:
        """Return the caller who sent a request.

        The caller is ``ANYBODY`` if the cluster has no accounts, and ``NOBODY`` if the request has no credentials.

        Args:
            max_age_s: how stale this node's copy of the tokens may be.
            last: the connection's token cache, which is updated for ``recognize``.

        Raises:
            Unauthorized: the credentials are not valid.
            TooManyRequests: too many invalid credentials came from this address.
            Unavailable: this node cannot validate credentials now.
        """
        if not self.required:
            return ANYBODY
        header = request.headers.get(hdrs.AUTHORIZATION)
        if header is None and COOKIE not in request.headers.get(hdrs.COOKIE, ""):
            return NOBODY
        if not (self._lease.holds(max_age_s) or await self._lease.renew()):
            raise self._cut_off()
        if not (self._node.caught_up() and self._node.state().accounts.required):
            raise self._not_ready()
        if header is None:
            cookie = request.cookies.get(self.cookie, "")
            if cookie.startswith(OWN_SESSION) and not await is_from_own_user(request):
                return NOBODY
            return await self._of_cookie(cookie) if cookie else NOBODY
        scheme, _, bearer = header.partition(" ")
        bearer = bearer.strip() if scheme.lower() == "bearer" else ""
        token = self._find(bearer)
        if token is None:
            return await self._of_unknown(bearer, address)
        caller = self._use(token)
        if last is not None and header.isascii():
            last.header, last.token, last.caller = header, token, caller
        return caller

    async def of_ticket(self, request: web.BaseRequest, ticket: str) -> Caller:
        """Return the caller of the cluster's first token, for its ticket from this node's own Unix user.

        Raises:
            Unauthorized: the user or the ticket is another, or the token was revoked.
            Unavailable: this node cannot validate credentials now.
        """
        # The user comes first, so that others learn nothing about a ticket.
        if not await is_from_own_user(request):
            raise Unauthorized(
                "This address opens only for the user who started the run, on its host or through 'ssh -L'."
            )
        if not (self._lease.holds(LEASE_S) or await self._lease.renew()):
            raise self._cut_off()
        token = next(iter(self._node.state().accounts.tokens.values()), None)
        if token is None or not self._node.caught_up():
            raise self._not_ready()
        if not hmac.compare_digest(ticket, tickets.ticket_of(token.sha256)):
            raise Unauthorized("This address is not the one that this run has printed.")
        return self._use(token)

    def missing(self) -> DistroMLError:
        """Return the error for a request that needs credentials and has none."""
        if self._below_level():
            return Unavailable(BELOW_LEVEL)
        return Unauthorized(
            "This cluster requires a token. Run 'distroml login', set DISTROML_TOKEN, or send "
            "'Authorization: Bearer TOKEN'."
        )

    async def ended(self, caller: Caller) -> DistroMLError:
        """Wait until an authenticated caller's access is no longer valid, and return the reason.

        That happens if the credentials expire or are revoked, the roles change, or this node loses its lease.
        """
        try:
            while True:
                changed = self._changed
                self._check_again(caller)
                if self.required and not (
                    self._lease.holds(self.stale_reads_s) or await self._lease.renew()
                ):
                    return self._cut_off()
                wait_s = RENEW_AFTER_S
                if caller.expires_at is not None:
                    wait_s = min(wait_s, caller.expires_at - self._clock())
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await changed.wait()
        except DistroMLError as error:
            return error

    def allows_reads(self) -> bool:
        """Return whether this node's copy of the tokens is recent enough to serve reads."""
        return not self.required or self._lease.holds(self.stale_reads_s)

    async def keep_lease(self) -> None:
        """Renew the lease of an idle node if ``stale_reads_s`` is longer than the normal lease.

        Call this regularly. Otherwise only requests renew the lease, and ``stale_reads_s`` would count from the last
        request instead of from the start of a partition.
        """
        if self.stale_reads_s > LEASE_S:
            await self._lease.renew_if_older(self.stale_reads_s / IDLE_RENEWALS)

    def applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Wake the tasks waiting in ``ended`` if the accounts have changed. This is a replica listener."""
        accounts = self._node.state().accounts
        if accounts is not self._accounts:
            self._accounts = accounts
            self._changed.set()
            self._changed = asyncio.Event()

    def take_uses(self, most: int) -> dict[str, float]:
        """Pop up to ``most`` last-use times that are waiting to be replicated, keyed by token id."""
        token_ids = list(itertools.islice(self._used_at, most))
        return {token_id: self._used_at.pop(token_id) for token_id in token_ids}

    def _find(self, bearer: str) -> Token | None:
        try:
            sha256 = tokens.hash_of(bearer)
        except ValueError:
            return None
        token = self._node.state().accounts.tokens.get(tokens.id_of(sha256))
        return token if token is not None and hmac.compare_digest(token.sha256, sha256) else None

    def _use(self, token: Token) -> Caller:
        self._note_use(token)
        return token.caller()

    def _note_use(self, token: Token) -> None:
        """Record a use of the token, or raise Unauthorized if it is no longer active."""
        now = self._clock()
        if (status := token.status(now)) is not TokenStatus.ACTIVE:
            raise Unauthorized(
                f"Token '{token.name}' ({token.token_id}) is {status}; ask an admin for a new one."
            )
        if now - (token.last_used_at or 0) > USE_RESOLUTION_S:
            self._used_at[token.token_id] = now

    async def _of_unknown(self, bearer: str, address: str) -> Caller:
        """Authenticate a bearer value that is not in this node's state: a JWT or a newly created token."""
        if bearer and self._verify_jwt is not None and not bearer.startswith(tokens.PREFIX):
            try:
                return await self._verify_jwt(bearer)
            except Unauthorized as error:
                raise self._failed(address, error.detail) from None
        try:
            tokens.hash_of(bearer)
        except ValueError:
            raise self._failed(
                address,
                f"That is not a complete token. Send 'Authorization: Bearer {tokens.PREFIX}...', and "
                "check that all of it was copied.",
            ) from None
        if not await self._lease.catch_up():  # another node may have just created the token
            raise self._cut_off()
        if (token := self._find(bearer)) is None:
            raise self._failed(address, "This cluster has no such token; is it for another one?")
        return self._use(token)

    async def _of_cookie(self, cookie: str) -> Caller:
        """Return the caller of a session cookie.

        An invalid cookie does not count as a failed attempt: a page keeps sending it, and needs the 401 to know that it
        must sign in.
        """
        key = tokens.digest(cookie)
        if key not in self._node.state().accounts.sessions and not await self._lease.catch_up():
            raise self._cut_off()
        caller = self._node.state().accounts.sessions.get(key)
        if caller is None:
            raise Unauthorized(_SIGNED_OUT)
        self._check_again(caller)
        return caller

    def _check_again(self, caller: Caller) -> None:
        """Raise if the caller's credentials are no longer valid or its roles have changed."""
        accounts = self._node.state().accounts
        if self.required and not caller.subject:
            raise self.missing()
        current = accounts.sessions.get(caller.session) if caller.session else caller
        if current is None:
            raise Unauthorized(_SIGNED_OUT)
        if caller.token_id:
            token = accounts.tokens.get(caller.token_id)
            current = NOBODY if token is None else self._use(token)
        if caller.expires_at is not None and caller.expires_at <= self._clock():
            raise Unauthorized("These credentials have expired; sign in again.")
        if current.roles != caller.roles:
            raise Unavailable("Your roles have changed; send the request again.")

    def _failed(self, address: str, detail: str) -> DistroMLError:
        """Count a failed attempt against the address and return the error to raise."""
        now_s = self._monotonic()
        if wait_s := self._attempts.wait_s(address, now_s):
            return TooManyRequests(
                f"{detail} Too many wrong tokens came from this address; wait {wait_s} s.",
                retry_after_s=wait_s,
            )
        self._attempts.failed(address, now_s)
        if self._attempts.wait_s(address, now_s):
            _log.warning("too many wrong tokens from %s", address)
        return Unauthorized(detail)

    def _below_level(self) -> bool:
        node = self._node
        return node.caught_up() and not levels.knows(node.state().level, InstallAdminToken)

    def _not_ready(self) -> Unavailable:
        if self._below_level():
            return Unavailable(BELOW_LEVEL)
        return Unavailable(
            f"Node '{self._node.name}' has just started and does not know the tokens yet; try "
            "again shortly or at another node."
        )

    def _cut_off(self) -> Unavailable:
        return Unavailable(
            f"Node '{self._node.name}' reaches no leader with a majority, so it cannot determine which "
            "tokens are valid; try again shortly or at another node."
        )
