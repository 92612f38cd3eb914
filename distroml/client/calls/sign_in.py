"""What a client may ask before it has a token."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types


class SignInCalls(Calls):
    """A part of ``AsyncClient``."""

    async def sign_in_options(self) -> types.SignInView:
        """Whether a token is needed, and which identity provider gives one: ``{"accounts": ..., "oidc": ...}``."""
        return await self._call("GET", "/api/sign-in")


class BlockingSignInCalls:
    """The same part of ``Client``."""

    sign_in_options = blocking(SignInCalls.sign_in_options)
