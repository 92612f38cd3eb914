"""The clients' methods for the voters of a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types

_PATH = "/api/cluster/voters"


class VoterCalls(Calls):
    """A part of ``AsyncClient``."""

    async def voters(self) -> types.VoterList:
        """The voters, and how many more of them may fail."""
        return await self._call("GET", _PATH)

    async def add_voter(self, node: str) -> types.VoterList:
        """Make a learner a voter; returns like ``voters``.

        Raises:
            NotFound: there is no such node.
            Conflict: that would cost the majority, or make too many voters.
        """
        return await self._call("PUT", f"{_PATH}/{quote(node, safe='')}")

    async def remove_voter(self, node: str) -> types.VoterList:
        """Take a node's vote, and remove the node if it is gone; returns like ``voters``.

        Raises:
            NotFound: there is no such node.
            Conflict: that would cost the majority.
        """
        return await self._call("DELETE", f"{_PATH}/{quote(node, safe='')}")


class BlockingVoterCalls:
    """The same for ``Client``."""

    voters = blocking(VoterCalls.voters)
    add_voter = blocking(VoterCalls.add_voter)
    remove_voter = blocking(VoterCalls.remove_voter)
