"""Opens a dataset's chunk source: the node inside a job, and otherwise the store behind a local cache."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from distroml.common.host.disk.space import usual_budget_bytes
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
    """Open the datasets that a job has pinned, querying the node for them if ``pinned`` is None."""
    return [
        Member(
            pin.dataset.reference,
            link.index(pin.dataset),
            link.supply(pin.dataset),
            pin.lanes,
            pin.weight,
        )
        for pin in (link.pinned() if pinned is None else pinned)
    ]


def own_supply(url: str | os.PathLike[str], environ: Mapping[str, str] = os.environ) -> Supply:
    """Create a chunk source for use outside a job, with this process's credentials. Only remote data is cached.

    Raises:
        InvalidDataset: ``url`` is not a valid location.
        ConfigError: an environment variable is invalid.
    """
    store = open_store(url)
    if place_of(url).scheme == "file":
        return DirectSupply(store)
    home = Path(environ.get("XDG_CACHE_HOME") or "~/.cache", "distroml")
    directory = Path(os.path.expanduser(environ.get(DIRECTORY_VARIABLE) or home), "chunks")
    configured = bytes_from_env(environ, BYTES_VARIABLE)
    budget_bytes = usual_budget_bytes(directory) if configured is None else configured
    return OwnSupply(store.url, directory.absolute(), budget_bytes)


def bytes_from_env(environ: Mapping[str, str], variable: str) -> int | None:
    """Parse an environment variable as a number of bytes, or return None if it is unset."""
    value = environ.get(variable, "").strip()
    if value and not value.isdecimal():
        raise ConfigError(
            f"{variable} must be a number of bytes, such as 50000000000, or 0 for none; it is {value!r}."
        )
    return int(value) if value else None


class OwnSupply:
    """A chunk source that reads a bucket through a disk cache shared between processes. Picklable and fork-safe."""

    def __init__(self, url: str, directory: Path, budget_bytes: int, since: float = 0.0) -> None:
        # File timestamps lag slightly behind the system clock.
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
