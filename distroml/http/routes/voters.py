"""Routes that list, add and remove Raft voters."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import Conflict, NotBuilt, NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import propose_or_raise
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.services import Services
from distroml.model import GONE, levels
from distroml.model.commands.voters import AddVoter, RemoveVoter
from distroml.model.nodes.pools import HostStatus

CHANGE_TIMEOUT_S = 5.0
"""The timeout of a membership change, including a learner's catch-up and a leader's handover."""


class VoterView(Struct, frozen=True, kw_only=True):
    """A node that takes part in Raft elections and commits."""

    name: str
    leads: bool
    trouble: Annotated[
        str, Meta(description="why the voter is unavailable; empty if it is available")
    ]


class VoterList(Struct, frozen=True, kw_only=True):
    """The voters, as the responding node knows them."""

    voters: list[VoterView]
    majority: Annotated[int, Meta(description="number of voters needed for a quorum")]
    may_fail: Annotated[
        int, Meta(description="how many more voters can fail without losing the quorum")
    ]


def _trouble(services: Services, name: str) -> str:
    node, report = services.state().nodes.get(name), services.newest_report(name)
    if node is None or node.status in GONE:
        return "it is down or cut off"
    return report.condition.awaits if report and report.condition else ""


async def get_voters(call: Call, query: Read) -> web.StreamResponse:
    """List the Raft voters, and how many more of them can fail before the cluster loses its majority."""
    raft = call.services.raft()
    voters = [
        VoterView(name=name, leads=name == raft.leader, trouble=_trouble(call.services, name))
        for name in sorted(raft.voters)
    ]
    majority = len(voters) // 2 + 1
    may_fail = max(0, sum(not voter.trouble for voter in voters) - majority)
    return json_response(VoterList(voters=voters, majority=majority, may_fail=may_fail))


async def put_voter(call: Call, query: Query) -> web.StreamResponse:
    """Promote a learner to a voter once it has caught up with the log. This has no effect on a voter."""
    return await _change(call, AddVoter(name=call.request.match_info["name"]))


async def delete_voter(call: Call, query: Query) -> web.StreamResponse:
    """Demote a voter. A running node continues as a learner; a node that is gone is removed from the cluster."""
    return await _change(call, RemoveVoter(name=call.request.match_info["name"]))


async def _change(call: Call, command: AddVoter | RemoveVoter) -> web.StreamResponse:
    await limits.require_empty_body(call.request, call.settings)
    services, name = call.services, command.name
    await services.read_barrier(call.settings.write_timeout_s)
    if (error := levels.refusal(services.state().level, command)) is not None:
        raise error
    known = {*services.state().nodes, *services.raft().voters}
    if name not in known:
        raise NotFound(
            f"There is no node '{name[:100]}'; there are: {', '.join(sorted(known)[:20])}. A new one first joins as a "
            "learner: distroml-node --join."
        )
    pools = services.state().pools.values()
    is_kept = all(
        name not in pool.hosts or name in pool.having(HostStatus.RUNNING) for pool in pools
    )
    if type(command) is AddVoter and not is_kept:
        raise Conflict(
            f"Node '{name}' is on a host that its pool is starting or giving up; choose another one."
        )
    await services.change_voters(name, votes=type(command) is AddVoter, timeout_s=CHANGE_TIMEOUT_S)
    await propose_or_raise(call, command)
    return await get_voters(call, Read())


_ANSWERS = (ResponseSpec(200, "The voters", VoterList),)

ROUTES = (
    Route(
        method="GET",
        path="/api/cluster/voters",
        name="getVoters",
        summary="List the voters and how many more can fail",
        tag="cluster",
        access=Access.READ,
        reads_reports=False,
        handler=get_voters,
        stale_ok=True,
        query=Read,
        responses=_ANSWERS,
    ),
    *(
        Route(
            method=method,
            path="/api/cluster/voters/{name}",
            name=name,
            summary=summary,
            tag="cluster",
            access=Access.CLUSTER_ADMIN,
            handler=handler,
            responses=_ANSWERS,
            errors=(NotFound, Conflict, NotBuilt),
            proposes=True,
        )
        for method, name, summary, handler in (
            ("PUT", "addVoter", "Promote a learner to voter", put_voter),
            (
                "DELETE",
                "removeVoter",
                "Demote a voter, and remove the node if it is gone",
                delete_voter,
            ),
        )
    ),
)
