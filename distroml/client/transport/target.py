"""Resolution of a client's cluster and credentials from arguments, then the environment, then the saved login."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from distroml.client.login.credentials_file import CredentialsFile, Login, Token, login_for
from distroml.client.transport.failover import DEFAULT_URL, parse_urls
from distroml.common.decoders import convert
from distroml.common.text.decoding import recoded
from distroml.common.text.values import read_as, unwrapped
from distroml.errors import ConfigError
from distroml.security.credentials import read_private
from distroml.security.trust import is_confidential, read_authorities


class GivenToken(Struct, frozen=True):
    """A fixed token from an argument or an environment variable. ``origin`` names the source in errors."""

    token: str
    origin: str

    def __repr__(self) -> str:
        return f"GivenToken({self.origin})"

    async def current(self) -> str | None:
        return self.token


class TokenFile(Struct, frozen=True):
    """A token that is read from a file for each request, since schedulers may rotate it while a program runs."""

    path: Path

    @property
    def origin(self) -> str:
        return f"{self.path} (DISTROML_TOKEN_FILE)"

    async def current(self) -> str | None:
        raw = read_private(self.path, what="token file", field="DISTROML_TOKEN_FILE")
        return token_in(raw, self.origin)


class SavedToken(Struct, frozen=True):
    """The token of a saved login, reread for each request so that long-running programs see logins and logouts."""

    file: CredentialsFile
    urls: tuple[str, ...]

    @property
    def origin(self) -> str:
        return f"the login saved in {self.file.path}"

    async def current(self) -> str | None:
        login = login_for(self.file.read(), self.urls)
        if login and login.is_due:
            login = await self._renew()
        return login.token if login else None

    async def _renew(self) -> Login | None:
        """Renew the saved token if it is still due, and return the login.

        This holds the file's lock, because many providers revoke the sign-in if a refresh token is used twice.
        """
        from distroml.client.login import oidc  # imported late: rarely needed

        async with self.file.editing() as logins:
            login = login_for(logins, self.urls)
            if login and login.is_due:
                logins[logins.index(login)] = await oidc.renewed(login)
            return login_for(logins, self.urls)


TokenSource = GivenToken | TokenFile | SavedToken


class Target(Struct, frozen=True, kw_only=True):
    """The connection settings for one cluster: node URLs, token source and trusted CAs."""

    urls: tuple[str, ...]
    token: TokenSource | None = None
    authorities: str = ""
    """The trusted CA certificates as PEM. If empty, the system's are used."""
    allow_http: bool = False

    def check_confidential(self) -> None:
        """Raise ``ConfigError`` if a token would cross the network unencrypted, unless ``allow_http`` is set."""
        exposed = [url for url in self.urls if not is_confidential(url)]
        if exposed and not self.allow_http:
            raise ConfigError(
                f"No token is sent to {exposed[0]}, because the network could read it. Write https://, or on a "
                "network that you trust set DISTROML_ALLOW_HTTP=1 or use 'distroml login --allow-http'."
            )


def find_target(
    urls: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    allow_http: bool = False,
    environ: Mapping[str, str] = os.environ,
) -> Target:
    """Build a ``Target`` from the arguments, with defaults from the environment and the saved login.

    An empty ``token`` means that none is sent.

    Raises:
        ConfigError: a URL, token or file cannot be used.
    """
    file = CredentialsFile.of_user(environ)
    logins = file.read()
    if urls is None:
        urls = _variable(environ, "DISTROML_URL") or (logins[0].urls if logins else DEFAULT_URL)
    nodes = parse_urls(urls if isinstance(urls, str) else ",".join(urls))
    saved = login_for(logins, nodes) or Login(urls=nodes)
    return Target(
        urls=nodes,
        token=None if token == "" else _named_token(token, environ) or SavedToken(file, nodes),
        authorities=_named_authorities(ca_file, environ) or saved.authorities,
        allow_http=allow_http or _allows_http(environ) or saved.allow_http,
    )


def token_in(raw: bytes, origin: str) -> str:
    """Extract a token from pasted input or a file's contents, ignoring lines that start with ``#``.

    Raises:
        ConfigError: the input is not a token. The message does not quote it.
    """
    lines = recoded(raw).decode(errors="replace").splitlines()
    text = unwrapped("\n".join(line for line in lines if not line.startswith("#")))
    try:
        token: str = convert(text.removeprefix("Bearer "), Token)
    except msgspec.ValidationError:
        problem = "has spaces, several lines or unusual characters" if text else "is empty"
        raise ConfigError(f"The token from {origin} {problem}; copy it again, alone.") from None
    return token


def _named_token(argument: str | None, environ: Mapping[str, str]) -> TokenSource | None:
    if text := argument or _variable(environ, "DISTROML_TOKEN"):
        origin = "the argument 'token'" if argument else "DISTROML_TOKEN"
        return GivenToken(token_in(os.fsencode(text), origin), origin)
    path = _variable(environ, "DISTROML_TOKEN_FILE")
    return TokenFile(_path(path)) if path else None


def _named_authorities(argument: str | os.PathLike[str] | None, environ: Mapping[str, str]) -> str:
    path = argument or _variable(environ, "DISTROML_CA_FILE")
    field = "ca_file" if argument else "DISTROML_CA_FILE"
    return read_authorities(_path(path), field=field) if path else ""


def _allows_http(environ: Mapping[str, str]) -> bool:
    text = _variable(environ, "DISTROML_ALLOW_HTTP")
    return text == "1" or read_as(text, bool) is True


def _variable(environ: Mapping[str, str], name: str) -> str:
    return unwrapped(environ.get(name, ""))


def _path(path: str | os.PathLike[str]) -> Path:
    return Path(os.path.expanduser(path)).absolute()


def default_project() -> str | None:
    """Return the project named by ``DISTROML_PROJECT``, if any."""
    return unwrapped(os.environ.get("DISTROML_PROJECT", "")) or None
