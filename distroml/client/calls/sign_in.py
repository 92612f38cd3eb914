"""The client method that discovers how to sign in, which needs no token."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types


class SignInCalls(Calls):
    """The ``AsyncClient`` method that discovers how to sign in."""

    async def sign_in_options(self) -> types.SignInView:
        """Return whether the cluster requires a token, and its identity provider: ``{"accounts": ..., "oidc": ...}``."""
        return await self._call("GET", "/api/sign-in")


class BlockingSignInCalls:
    """The synchronous version of ``SignInCalls.sign_in_options``, for ``Client``."""

    sign_in_options = blocking(SignInCalls.sign_in_options)
