"""Previews of registered datasets."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.errors import (
    DataAway,
    DatasetChanged,
    InvalidDataset,
    InvalidRequest,
    TooManyRequests,
)
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.routes.datasets import DATASET_PARAMETERS, READ_ERRORS, DatasetQuery, version_of
from distroml.runtime.datasets.previews.documents import MAX_SAMPLES, Preview, Wanted, Which

_LARGEST = 2**63 - 1


class SamplesQuery(DatasetQuery, frozen=True, kw_only=True):
    """Parameters of a preview."""

    which: Annotated[
        Which, Meta(description="which samples to return; longest selects by stored size")
    ] = "first"
    n: Annotated[int, Meta(ge=1, le=MAX_SAMPLES, description="number of samples")] = 10
    at: Annotated[
        int, Meta(ge=0, le=_LARGEST, description="id of the first sample, with which=first")
    ] = 0
    seed: Annotated[int, Meta(ge=0, le=_LARGEST, description="random seed, with which=random")] = 0


async def get_samples(call: Call, query: SamplesQuery) -> web.StreamResponse:
    """Preview a dataset: return its fields and a few samples, with long values truncated."""
    version = await version_of(call)
    for name, value, which in (("at", query.at, "first"), ("seed", query.seed, "random")):
        if value and query.which != which:
            raise InvalidRequest(f"'{name}' has an effect only with which={which}.", field=name)
    selection = Wanted(which=query.which, count=query.n, at=query.at, seed=query.seed)
    return json_response(await call.services.datasets.preview(version, selection))


ROUTES = (
    Route(
        method="GET",
        path="/api/datasets/{name}/samples",
        name="getDatasetSamples",
        summary="Preview samples of a dataset",
        tag="datasets",
        access=Access.READ,
        handler=get_samples,
        parameters=DATASET_PARAMETERS,
        query=SamplesQuery,
        responses=(ResponseSpec(200, "Fields and samples, 1 MiB at most", Preview),),
        errors=(*READ_ERRORS, DataAway, DatasetChanged, InvalidDataset, TooManyRequests),
    ),
)
