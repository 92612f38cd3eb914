"""Client methods for a cluster's voters."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types

_PATH = "/api/cluster/voters"


class VoterCalls(Calls):
    """The ``AsyncClient`` methods that list, add and remove Raft voters."""

    async def voters(self) -> types.VoterList:
        """List the voters, and how many more may fail without losing the quorum."""
        return await self._call("GET", _PATH)

    async def add_voter(self, node: str) -> types.VoterList:
        """Promote a learner to a voter, and return the list of voters.

        Raises:
            NotFound: there is no such node.
            Conflict: the cluster would lose its quorum, or have too many voters.
        """
        return await self._call("PUT", f"{_PATH}/{quote(node, safe='')}")

    async def remove_voter(self, node: str) -> types.VoterList:
        """Demote a voter to a learner, or remove the node if it is gone, and return the list of voters.

        Raises:
            NotFound: there is no such node.
            Conflict: the cluster would lose its quorum.
        """
        return await self._call("DELETE", f"{_PATH}/{quote(node, safe='')}")


class BlockingVoterCalls:
    """Synchronous versions of the ``VoterCalls`` methods, for ``Client``."""

    voters = blocking(VoterCalls.voters)
    add_voter = blocking(VoterCalls.add_voter)
    remove_voter = blocking(VoterCalls.remove_voter)
