"""The credentials file, in which ``distroml login`` stores one login per cluster, most recent first."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import decode_json
from distroml.common.files import make_directory, try_lock
from distroml.common.text.decoding import recoded
from distroml.common.text.values import unwrapped
from distroml.errors import UNDECODABLE, ConfigError
from distroml.security.certificates import write_new
from distroml.security.credentials import read_private

FILE_VARIABLE: Final = "DISTROML_CREDENTIALS_FILE"
MAX_FILE_BYTES: Final = 16 * 2**20
LOCK_TIMEOUT_S: Final = 30.0
LOCK_POLL_S: Final = 0.05

Token = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._~+/=-]+\Z")]
"""A string with the syntax of a bearer token (RFC 6750)."""


class Renewal(Struct, frozen=True, kw_only=True):
    """The client settings, refresh token and schedule for renewing an identity provider's token."""

    client_id: str
    audience: str
    token_endpoint: str
    client_secret: str = ""
    revocation_endpoint: str = ""
    refresh_token: str = ""
    due_at: float = 0.0
    expires_at: float = 0.0
    """The token's expiry time. Like ``due_at``, it is a Unix time by this machine's clock."""

    def __repr__(self) -> str:
        return f"Renewal({self.token_endpoint})"

    @property
    def client(self) -> dict[str, str]:
        """The form fields that identify the OAuth client."""
        secret = {"client_secret": self.client_secret} if self.client_secret else {}
        return {"client_id": self.client_id, **secret}

    @property
    def wants_id_token(self) -> bool:
        """Whether the cluster expects the ID token rather than the access token.

        An ID token's audience is always the client, so any other audience implies the access token.
        """
        return self.audience == self.client_id


class Login(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The saved credentials for one cluster. The token is sent only to ``urls``."""

    urls: Annotated[tuple[str, ...], Meta(min_length=1)]
    token: Token | None = None
    """The bearer token, or ``None`` if the cluster has no accounts."""
    authorities: str = ""
    """The trusted CA certificates as PEM, copied so that the original file may be deleted."""
    allow_http: bool = False
    renewal: Renewal | None = None

    def __repr__(self) -> str:
        return f"Login({','.join(self.urls)})"

    @property
    def is_due(self) -> bool:
        """Whether the token should be renewed before the next request."""
        return self.renewal is not None and self.renewal.due_at <= time.time()

    def overlaps(self, urls: Sequence[str]) -> bool:
        """Return whether any of ``urls`` is a node of this cluster."""
        return not set(urls).isdisjoint(self.urls)


class _Document(Struct):
    logins: list[Login]


class CredentialsFile(Struct, frozen=True):
    """A file of saved logins. It is replaced atomically, so readers need no lock.

    Raises (all methods):
        ConfigError: the file is damaged, accessible to other users, or cannot be read or written.
    """

    path: Path

    @classmethod
    def of_user(cls, environ: Mapping[str, str] = os.environ) -> CredentialsFile:
        """Return the file named by ``DISTROML_CREDENTIALS_FILE``, or the one in the user's configuration directory."""
        usual = f"{environ.get('XDG_CONFIG_HOME') or '~/.config'}/distroml/credentials.json"
        named = unwrapped(environ.get(FILE_VARIABLE, ""))
        return cls(Path(os.path.realpath(os.path.expanduser(named or usual))))

    def read(self) -> list[Login]:
        """Return all saved logins, or an empty list if the file does not exist."""
        if not os.path.exists(self.path):
            return []
        raw = read_private(
            self.path, what="credentials file", field=None, max_bytes=MAX_FILE_BYTES, group=False
        )
        try:
            return decode_json(recoded(raw), type=_Document).logins if raw else []
        except UNDECODABLE as error:
            raise ConfigError(
                f"credentials file {self.path} is damaged ({error}); remove it and run 'distroml login'."
            ) from None

    @asynccontextmanager
    async def editing(self) -> AsyncIterator[list[Login]]:
        """Lock the file against other writers, yield its logins as a mutable list, and save any changes."""
        try:
            make_directory(self.path.parent, 0o700)
            lock = os.open(f"{self.path}.lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(
                f"{self.path} cannot be written: {error.strerror}. {FILE_VARIABLE} sets another location."
            ) from None
        try:
            await self._acquire(lock)
            before = self.read()
            logins = list(before)
            yield logins
            if logins != before:
                text = msgspec.json.format(msgspec.json.encode(_Document(logins)))
                write_new(self.path, text + b"\n", mode=0o600, force=True)
        finally:
            os.close(lock)

    async def _acquire(self, lock: int) -> None:
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                if try_lock(lock):
                    return
            except OSError:  # some network file systems have no locks
                return
            await asyncio.sleep(LOCK_POLL_S)
        raise ConfigError(
            f"Another process has held {self.path}.lock for {LOCK_TIMEOUT_S:g} s; end it and try again."
        )


def login_for(logins: Sequence[Login], urls: Sequence[str]) -> Login | None:
    """Return the first login that covers all of ``urls``, or ``None``."""
    return next((login for login in logins if set(urls) <= set(login.urls)), None)
