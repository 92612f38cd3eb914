"""Routes that list and delete groups of externally launched workers, and compute their data shards."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.consensus.handlers.change import Refused
from distroml.consensus.handlers.worker_groups import find_group
from distroml.errors import InvalidRequest, NotFound
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import propose_or_raise, replay_headers, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.server.problems import from_outcome
from distroml.http.views import worker_groups as views
from distroml.model.accounts import Role
from distroml.model.commands.worker_groups import RemoveWorkerGroup
from distroml.model.worker_groups import NAME_PATTERN, NAME_RULE
from distroml.runtime.datasets.order.shards import Count, Natural, Sharding

TAG = "external workers"
GROUP_PATH = "/api/worker-groups/{group}"
PARAMETERS = {"group": Annotated[str, Meta(pattern=NAME_PATTERN)]}
SHARDS_PER_PAGE = 1000

_Project = Annotated[
    str, Meta(max_length=63, description="project name; the default is the same as for jobs")
]


class InProject(Query, frozen=True, kw_only=True):
    """Query parameters of a write to a worker group."""

    project: _Project | None = None


class GroupsQuery(Read, frozen=True, kw_only=True):
    """Query parameters for listing worker groups."""

    project: _Project | None = None


class GroupQuery(GroupsQuery, frozen=True, kw_only=True):
    """Query parameters for reading one worker group."""

    rank: Annotated[int, Meta(ge=0, description="only this rank's worker and file")] | None = None


class ShardsQuery(Read, frozen=True, kw_only=True):
    """Query parameters with the fields of a ``Sharding`` and the rank whose shards to return."""

    samples: Count
    shard_size: Count
    epoch: Natural = 0
    seed: Natural = 0
    shuffle: bool = True
    dataset: Annotated[str, Meta(description="dataset name; each name has its own shard order")] = (
        ""
    )
    rank: views.Rank = 0
    world_size: views.WorldSize = 1
    offset: Natural = 0


def group_name(call: Call) -> str:
    """Return the ``{group}`` path parameter, or raise InvalidRequest if it is not a valid name."""
    name = call.request.match_info["group"]
    if not re.match(NAME_PATTERN, name):
        raise InvalidRequest(f"The name of a group must be {NAME_RULE}.", field="group")
    return name


@contextmanager
def refusals_as_errors() -> Iterator[None]:
    """Convert ``Refused`` from a locally evaluated state machine rule into the corresponding API error."""
    try:
        yield
    except Refused as refusal:
        raise from_outcome(refusal.slug, refusal.detail) from None


async def list_groups(call: Call, query: GroupsQuery) -> web.StreamResponse:
    """List a project's groups of externally launched workers, sorted by name."""
    groups = call.services.state().worker_groups.get(project_of(call, Role.READ, query.project), {})
    rows = [views.group_row(groups[name]) for name in sorted(groups)]
    return json_response(views.WorkerGroupList(groups=rows))


async def get_group(call: Call, query: GroupQuery) -> web.StreamResponse:
    """Return a group of external workers, with what they are waiting for and its latest checkpoint.

    Use ``consistency=linearizable`` when reading the checkpoint to resume from.
    """
    project = project_of(call, Role.READ, query.project)
    with refusals_as_errors():
        group = find_group(call.services.state(), project, group_name(call))
    return json_response(views.group_view(group, query.rank))


async def remove_group(call: Call, query: InProject) -> web.StreamResponse:
    """Delete a group that has no live workers, including the record of its checkpoint. No files are deleted."""
    await limits.require_empty_body(call.request, call.settings)
    project, name = project_of(call, Role.SUBMIT, query.project), group_name(call)
    command = RemoveWorkerGroup(**write_fields(call), project=project, group=name)
    outcome = await propose_or_raise(call, command)
    return web.Response(status=204, headers=replay_headers(outcome))


async def get_shards(call: Call, query: ShardsQuery) -> web.StreamResponse:
    """Return the shards of a dataset that one rank reads in an epoch.

    The result depends only on the query parameters. Across all ranks, each sample is in exactly one shard.
    """
    if query.rank >= query.world_size:
        raise InvalidRequest(
            f"rank must be below world_size ({query.world_size}), not {query.rank}.", field="rank"
        )
    sharding = Sharding(**{name: getattr(query, name) for name in Sharding.__struct_fields__})
    positions = sharding.positions(query.rank, query.world_size)
    end = query.offset + SHARDS_PER_PAGE
    page = views.DataShardPage(
        shards=sharding.at(positions[query.offset : end]),
        total=len(positions),
        next_offset=end if end < len(positions) else None,
    )
    return json_response(page)


ROUTES = (
    Route(
        method="GET",
        path="/api/worker-groups",
        name="listWorkerGroups",
        summary="List groups of externally launched workers",
        tag=TAG,
        access=Access.READ,
        handler=list_groups,
        query=GroupsQuery,
        responses=(ResponseSpec(200, "The groups", views.WorkerGroupList),),
        errors=(NotFound,),
    ),
    Route(
        method="GET",
        path=GROUP_PATH,
        parameters=PARAMETERS,
        name="getWorkerGroup",
        summary="Get a group's workers, what they wait for, and its newest checkpoint",
        tag=TAG,
        access=Access.READ,
        handler=get_group,
        query=GroupQuery,
        responses=(ResponseSpec(200, "The group", views.WorkerGroupView),),
    ),
    Route(
        method="DELETE",
        path=GROUP_PATH,
        parameters=PARAMETERS,
        name="removeWorkerGroup",
        summary="Delete a group of workers",
        tag=TAG,
        access=Access.SUBMIT,
        handler=remove_group,
        query=InProject,
        responses=(ResponseSpec(204, "The group is deleted"),),
        write=True,
    ),
    Route(
        method="GET",
        path="/api/shards",
        name="getShards",
        summary="List the shards of a dataset that a rank reads in an epoch",
        tag=TAG,
        access=Access.READ,
        handler=get_shards,
        query=ShardsQuery,
        responses=(ResponseSpec(200, "A page of shards", views.DataShardPage),),
    ),
)
