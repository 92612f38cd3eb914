"""Where a process gets the chunks of a dataset: from its node in a job, and else from the store, through a cache."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from distroml.common.host.disk_space import usual_budget_bytes
from distroml.common.single_flight import SingleFlight
from distroml.errors import ConfigError
from distroml.model.datasets.dataset import PinnedDataset
from distroml.runtime.datasets.cache.disk_cache import SharedCache
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import Supply
from distroml.runtime.datasets.stores.opening import open_store, place_of

if TYPE_CHECKING:
    from distroml.runtime.datasets.cache.client import NodeLink
    from distroml.runtime.datasets.index import Span

DIRECTORY_VARIABLE: Final = "DISTROML_CACHE_DIR"
BYTES_VARIABLE: Final = "DISTROML_CACHE_BYTES"


def of_job(link: NodeLink, pinned: Sequence[PinnedDataset] | None = None) -> list[Member]:
    """The datasets that a job has pinned; without ``pinned`` the node is asked for them."""
    return [
        Member(
            one.dataset.reference,
            link.index(one.dataset),
            link.supply(one.dataset),
            one.lanes,
            one.weight,
        )
        for one in (link.pinned() if pinned is None else pinned)
    ]


def own_supply(url: str | os.PathLike[str], environ: Mapping[str, str] = os.environ) -> Supply:
    """For a process outside of jobs, with its own credentials. Only buckets are cached.

    Raises:
        InvalidDataset: ``url`` names no place.
        ConfigError: a variable is wrong.
    """
    store = open_store(url)
    if place_of(url).scheme == "file":
        return DirectSupply(store)
    home = Path(environ.get("XDG_CACHE_HOME") or "~/.cache", "distroml")
    directory = Path(os.path.expanduser(environ.get(DIRECTORY_VARIABLE) or home), "chunks")
    given = given_bytes(environ, BYTES_VARIABLE)
    budget_bytes = usual_budget_bytes(directory) if given is None else given
    return OwnSupply(store.url, directory.absolute(), budget_bytes)


def given_bytes(environ: Mapping[str, str], variable: str) -> int | None:
    given = environ.get(variable, "").strip()
    if given and not given.isdecimal():
        raise ConfigError(
            f"{variable} must be a number of bytes, such as 50000000000, or 0 for none; it is {given!r}."
        )
    return int(given) if given else None


class OwnSupply:
    """A bucket behind a cache that processes share. It may be pickled, and used after a fork."""

    def __init__(self, url: str, directory: Path, budget_bytes: int, since: float = 0.0) -> None:
        # The clock of file times lags a little.
        self._given = (url, directory, budget_bytes, since or time.time() - 0.02)
        self._open()

    def __reduce__(self) -> tuple[type[OwnSupply], tuple[str, Path, int, float]]:
        return OwnSupply, self._given

    def fetch(self, span: Span) -> bytes:
        if self._pid != os.getpid():  # the fork may have copied locks while they were held
            self._open()
        if not self._cache.budget_bytes:
            return self._direct.fetch(span)
        return self._flights.share(span.hash, partial(self._cached, span))

    def _cached(self, span: Span) -> bytes:
        data = self._cache.get(span.hash, SharedCache.USER)
        if data is None:
            data = self._direct.fetch(span)
            self._cache.put(span.hash, data, SharedCache.USER)
        return data

    def _open(self) -> None:
        url, directory, budget_bytes, since = self._given
        self._direct = DirectSupply(open_store(url))
        self._cache = SharedCache(directory, budget_bytes, since)
        self._flights = SingleFlight()
        self._pid = os.getpid()
