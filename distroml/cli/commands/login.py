"""``distroml login`` and ``logout``: manage the user's saved cluster credentials."""

from __future__ import annotations

import asyncio
import getpass
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter
from msgspec.structs import replace

from distroml.cli.browser import open_in_browser
from distroml.cli.context import Context, Ctx, print_json
from distroml.client.login import oidc as identity
from distroml.client.login.credentials_file import CredentialsFile, Login
from distroml.client.transport.session import Transport
from distroml.client.transport.target import GivenToken, SavedToken, Target, find_target, token_in
from distroml.common.text.printable import printable
from distroml.errors import ConfigError, DistroMLError, NotBuilt, NotFound
from distroml.security.tokens import PREFIX

if TYPE_CHECKING:
    from distroml.client import types

MAX_TOKEN_BYTES = 64 * 1024
MAX_PORT = 65_535

Urls = Annotated[
    str | None,
    Parameter(
        name="URL", help="the cluster's nodes, separated by commas; default: as for other commands"
    ),
]


def login(
    urls: Urls = None,
    /,
    *,
    oidc: bool = False,
    browser: bool = False,
    port: int = 0,
    ca_file: Path | None = None,
    allow_http: bool = False,
    ctx: Ctx,
) -> int:
    """Check a token and save it, so that later commands need no options.

    The token is read from a prompt, or from standard input.

    Args:
        oidc: sign in at the cluster's identity provider instead, with a browser on any device.
        browser: sign in there with a browser on this machine, if the device flow is blocked.
        port: local port for the browser's redirect; implies --browser; default: any.
        ca_file: the CA certificate for verifying the nodes (ca.crt); a copy is saved.
        allow_http: send the token without TLS, on a network that you trust.
    """
    if not 0 <= port <= MAX_PORT:
        raise ConfigError(f"--port must be between 1 and {MAX_PORT}.")
    browser = browser or bool(port)
    oidc = oidc or browser
    target = find_target(_named(urls, ctx), token="", ca_file=ca_file, allow_http=allow_http)
    options: types.SignInView = asyncio.run(_get(target, "/api/sign-in", ctx))
    new_login = Login(
        urls=target.urls, authorities=target.authorities, allow_http=target.allow_http
    )
    if options["accounts"]:
        target.check_confidential()
    provider = _provider(options) if oidc else None
    if provider:
        new_login = asyncio.run(
            identity.sign_in(new_login, provider, _show, browser=browser, port=port)
        )
        origin = "the identity provider"
    elif options["accounts"]:
        origin = "your input"
        new_login = replace(new_login, token=token_in(_read_token(options), origin))
    if new_login.token:
        target = replace(target, token=GivenToken(new_login.token, origin))
    caller: types.CallerView = asyncio.run(_get(target, "/api/whoami", ctx))
    file = CredentialsFile.of_user()
    asyncio.run(_save(file, new_login))
    if ctx.json:
        print_json(caller)
    else:
        print(printable(_welcome(caller, new_login)))
        print(f"Saved in {file.path}.")
    if (
        provider
        and not caller["roles"]
        and (why := identity.missing_roles_hint(new_login.token or "", provider))
    ):
        note(why)
    warn_of_variables(new_login)
    return 0


def logout(urls: Urls = None, /, *, all: bool = False, ctx: Ctx) -> int:
    """Delete a saved login. A token of the cluster stays valid until it is revoked.

    Args:
        all: log out of every cluster.
    """
    named = _named(urls, ctx)
    if all and named:
        raise ConfigError("Name a cluster or give --all, not both.")
    nodes = None if all else find_target(named, token="").urls
    removed = asyncio.run(_forget(CredentialsFile.of_user(), nodes))
    if ctx.json:
        print_json({"logged_out": [saved.urls for saved in removed]})
    elif removed:
        print("\n".join(f"Logged out of {','.join(saved.urls)}." for saved in removed))
    else:
        print(f"No login is saved for {','.join(nodes or ['any cluster'])}.")
    return 0


def _named(urls: str | None, ctx: Context) -> str | None:
    """Return the URLs from the positional argument or ``--url``, rejecting a pasted token."""
    if urls and urls.startswith((PREFIX, "eyJ")):  # keep tokens out of DNS and error messages
        raise ConfigError(
            "That is a token, not a URL. Run 'distroml login URL' and paste it when you are asked."
        )
    if urls and ctx.url and urls != ctx.url:
        raise ConfigError("Name the cluster once: after the command, or with --url.")
    return urls or ctx.url


async def _get(target: Target, path: str, ctx: Context) -> Any:
    transport = Transport(target, ctx.timeout_s)
    try:
        return await transport.call("GET", path)
    except NotFound:
        raise NotBuilt(
            f"{target.urls[0]} has no sign-in. Check the URL; a cluster of an older version needs only DISTROML_URL."
        ) from None
    finally:
        await transport.close()


def _provider(options: types.SignInView) -> types.OidcView:
    provider = options["oidc"]
    if not (provider and provider["client_id"]):
        raise ConfigError(
            "This cluster has no identity provider to sign in at (its nodes need --oidc-issuer and "
            "--oidc-client-id); leave out --oidc."
        )
    return provider


def _show(url: str, code: str) -> None:
    if code:
        note(f"Open {url} in a browser and confirm the code {code}. Waiting ...")
        return
    note(f"Open {url} in a browser on this machine. Waiting ...")
    open_in_browser(url)


def _read_token(options: types.SignInView) -> bytes:
    if sys.stdin is None:
        return b""
    if not sys.stdin.isatty():
        return sys.stdin.buffer.read(MAX_TOKEN_BYTES)
    if options["oidc"] and options["oidc"]["client_id"]:
        note(f"With --oidc you can sign in at {options['oidc']['issuer']} instead.")
    try:
        return os.fsencode(getpass.getpass("Token (not shown): "))
    except EOFError:
        return b""


async def _save(file: CredentialsFile, new_login: Login) -> None:
    async with file.editing() as logins:
        logins[:] = [new_login, *(saved for saved in logins if not saved.overlaps(new_login.urls))]


async def _forget(file: CredentialsFile, urls: tuple[str, ...] | None) -> list[Login]:
    """Delete and return the logins for ``urls`` (all if ``None``), revoking their refresh tokens."""
    if not file.read():
        return []
    async with file.editing() as logins:
        removed = [saved for saved in logins if urls is None or saved.overlaps(urls)]
        logins[:] = [saved for saved in logins if saved not in removed]
    for renewal in (saved.renewal for saved in removed if saved.renewal):
        try:
            await identity.revoke(renewal)
        except DistroMLError as error:
            note(f"The refresh token is deleted here, but was not revoked. {error.detail}")
    return removed


def _welcome(caller: types.CallerView, new_login: Login) -> str:
    where = ",".join(new_login.urls)
    if not caller["accounts"]:
        return f"{where} has no accounts and needs no token."
    roles = ", ".join(f"{project}:{role}" for project, role in caller["roles"].items())
    return f"Logged in to {where} as {caller['name']} ({roles or 'no roles; ask an administrator for one'})."


def warn_of_variables(made: Login) -> None:
    """Warn if environment variables would prevent later commands from using the new login ``made``."""
    try:
        used = find_target()
    except ConfigError as error:
        note(error.detail)
        return
    if not set(used.urls) <= set(made.urls):
        note("DISTROML_URL names other nodes; unset it to use this login.")
    if used.token and not isinstance(used.token, SavedToken):
        note(f"The token from {used.token.origin} takes precedence; unset it to use this login.")


def note(text: str) -> None:
    """Print a message to standard error, with control characters replaced."""
    print(printable(text), file=sys.stderr, flush=True)
