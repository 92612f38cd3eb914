"""The credentials file: what ``distroml login`` remembers of each cluster, the latest first."""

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
"""What can follow ``Bearer`` (RFC 6750)."""


class Renewal(Struct, frozen=True, kw_only=True):
    """How an identity provider's token is replaced before it expires."""

    client_id: str
    audience: str
    token_endpoint: str
    client_secret: str = ""
    revocation_endpoint: str = ""
    refresh_token: str = ""
    due_at: float = 0.0
    expires_at: float = 0.0
    """Both by this machine's clock."""

    def __repr__(self) -> str:
        return f"Renewal({self.token_endpoint})"

    @property
    def client(self) -> dict[str, str]:
        """The fields by which a form names the client."""
        secret = {"client_secret": self.client_secret} if self.client_secret else {}
        return {"client_id": self.client_id, **secret}

    @property
    def wants_id_token(self) -> bool:
        """An ID token is always addressed to the client, so any other audience means the access token."""
        return self.audience == self.client_id


class Login(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One cluster. Its token is sent to these URLs and no others."""

    urls: Annotated[tuple[str, ...], Meta(min_length=1)]
    token: Token | None = None
    """None where the cluster has no accounts."""
    authorities: str = ""
    """PEM; a copy, so that the file that was named may go away."""
    allow_http: bool = False
    renewal: Renewal | None = None

    def __repr__(self) -> str:
        return f"Login({','.join(self.urls)})"

    @property
    def is_due(self) -> bool:
        """Whether its token should be renewed before the next request."""
        return self.renewal is not None and self.renewal.due_at <= time.time()

    def overlaps(self, urls: Sequence[str]) -> bool:
        """Whether one of ``urls`` is a node of this cluster."""
        return not set(urls).isdisjoint(self.urls)


class _Document(Struct):
    logins: list[Login]


class CredentialsFile(Struct, frozen=True):
    """Readers need no lock, since it is replaced atomically.

    Raises (all methods):
        ConfigError: it is damaged, open to other users, or cannot be read or written.
    """

    path: Path

    @classmethod
    def of_user(cls, environ: Mapping[str, str] = os.environ) -> CredentialsFile:
        """The one that ``DISTROML_CREDENTIALS_FILE`` names, or that in the user's configuration directory."""
        usual = f"{environ.get('XDG_CONFIG_HOME') or '~/.config'}/distroml/credentials.json"
        named = unwrapped(environ.get(FILE_VARIABLE, ""))
        return cls(Path(os.path.realpath(os.path.expanduser(named or usual))))

    def read(self) -> list[Login]:
        """All logins; none without a file."""
        if not os.path.exists(self.path):
            return []
        raw = read_private(
            self.path, what="credentials file", field=None, max_bytes=MAX_FILE_BYTES, group=False
        )
        try:
            return msgspec.json.decode(recoded(raw), type=_Document).logins if raw else []
        except UNDECODABLE as error:
            raise ConfigError(
                f"credentials file {self.path} is damaged ({error}); remove it and run 'distroml login'."
            ) from None

    @asynccontextmanager
    async def editing(self) -> AsyncIterator[list[Login]]:
        """The logins, to be changed in place. Other processes that edit wait meanwhile."""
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
    """The login that covers all of ``urls``."""
    return next((login for login in logins if set(urls) <= set(login.urls)), None)
