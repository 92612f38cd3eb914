"""``DatasetRegistry``: assignment of a dataset's files to ranks, for programs that read the files themselves."""

from __future__ import annotations

import os
import warnings
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from blake3 import blake3

from distroml.client import Client
from distroml.client.calls.datasets import DONE
from distroml.client.code.preparing import Place
from distroml.client.transport.target import default_project
from distroml.errors import InvalidDataset, InvalidRequest
from distroml.runtime.datasets.order.placement import place_files
from distroml.sdk.datasets import fetched
from distroml.spec.store_urls import parse_data_url

if TYPE_CHECKING:
    from distroml.client import types


class DatasetRegistry:
    """A client that registers datasets and assigns their files to ranks. It holds no connection between calls.

    Use it if your program opens the files itself. Each file belongs to the same rank in every epoch, and the ranks' sample
    counts may differ. Files are returned whole and unverified, so a dataset's columns and filter do not apply. To read
    each sample exactly once despite failures, use ``distroml.dataset``.

    Args:
        url: the cluster's nodes, such as ``host:8101``, as a list or separated by commas. Defaults to the command
            line's setting.
        coordinator_url: an alias of ``url``.
        project, token: default to the command line's settings.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        coordinator_url: str | Sequence[str] | None = None,
        project: str | None = None,
        token: str | None = None,
    ) -> None:
        if url is not None and coordinator_url is not None:
            raise InvalidRequest("Give either url or coordinator_url.")
        self._url = coordinator_url if url is None else url
        self._project, self._token = project or default_project(), token

    def register(
        self,
        name: str,
        path: Place,
        format: str | None = None,
        total_samples: int | None = None,
        shard_size: int | None = None,
        shuffle: bool = True,
        *,
        timeout_s: float | None = None,
        **parsing: Any,
    ) -> types.DatasetView:
        """Register the files at a path or URL as a dataset, wait until they are indexed, and return the new version.

        Args:
            format: the file format. By default it is detected from the files.
            total_samples: the number of samples that the dataset must have.
            shard_size: the minimum number of samples in a group of files that is assigned to one rank as a whole.
            shuffle: whether each epoch has a different order.
            parsing: other fields of ``distroml.model.datasets.dataset.Parsing``.

        Raises:
            InvalidDataset: the files cannot be read, or do not have ``total_samples`` samples.
            TimeoutError: indexing took longer than ``timeout_s``. Its job keeps running.
        """
        with Client(self._url, token=self._token) as client:
            task = client.add_dataset(
                name,
                path,
                project=self._project,
                format=format,
                total_samples=total_samples,
                shard_size=shard_size,
                shuffle=shuffle,
                **parsing,
            )
            task = client.wait_for_dataset(task["job_id"], timeout_s)
        if task["status"] != DONE:
            raise InvalidDataset(task["reason"])
        return cast("types.DatasetView", task["dataset"])

    def get_shard(
        self, name: str, worker_rank: int, epoch: int = 0, world_size: int | None = None
    ) -> list[str]:
        """Return the full paths or URLs of one rank's files. Only their order depends on the epoch.

        Args:
            name: ``wiki@3``, or ``wiki`` for the newest version.
            world_size: the number of ranks, by default ``WORLD_SIZE``. If that is unset, each host with slots is a
                rank, in name order.

        Raises:
            InvalidRequest: there is no such rank.
        """
        world_size = _world_size(world_size)
        if not isinstance(epoch, int | np.integer) or epoch < 0:
            raise InvalidRequest(f"epoch must be an integer of at least 0, not {epoch!r}.")
        with Client(self._url, token=self._token) as client:
            version, index = fetched(client, name, self._project)
            groups = groups_of(index.samples_by_file().tolist(), version["shard_size"])
            if world_size is None:
                own = _of_host(client, version, len(groups), worker_rank)
            else:
                own = _of_rank(len(groups), worker_rank, world_size, "world_size")
        if version["shuffle"]:
            own.sort(key=lambda group: blake3(f"{index.digest} {epoch} {group}".encode()).digest())
        if "query" in index.summary.settings:
            warnings.warn(
                f"{version['reference']} has columns, casts or a filter, and get_shard gives whole files without them. "
                "Read it with distroml.dataset.",
                stacklevel=2,
            )
        names = [index.names[file] for group in own for file in groups[group]]
        return _full_paths(version["url"], names, is_alone=len(index.names) == 1)


def groups_of(samples: Sequence[int], shard_size: int | None) -> list[range]:
    """Split file indexes into consecutive ranges of at least ``shard_size`` samples.

    ``samples`` is the sample count of each file. Leftover files join the last range, or form the only one.
    """
    starts, filled = [0], 0
    for file, count in enumerate(samples):
        filled += count
        if filled >= (shard_size or 0):
            starts.append(file + 1)
            filled = 0
    return [range(*pair) for pair in pairwise([*(starts[:-1] or [0]), len(samples)])]


def _world_size(given: int | None) -> int | None:
    text = os.environ.get("WORLD_SIZE", "").strip() if given is None else str(given)
    if text and not (text.isdecimal() and int(text) > 0):
        what = "WORLD_SIZE" if given is None else "world_size"
        raise InvalidRequest(f"{what} must be an integer of at least 1, not {text!r}.")
    return int(text) if text else None


def _of_rank(groups: int, rank: int, ranks: int, counted_by: str) -> list[int]:
    if not isinstance(rank, int | np.integer) or not 0 <= rank < ranks:
        raise InvalidRequest(
            f"worker_rank is {rank!r}, and must be from 0 to below {ranks}, which is {counted_by}."
        )
    own: list[int] = np.flatnonzero(place_files(groups, ranks) == rank).tolist()
    return own


def _of_host(client: Client, version: types.DatasetDetails, groups: int, rank: int) -> list[int]:
    """Return the indexes of the file groups that the host with index ``rank`` reads.

    ``groups`` is the number of groups. The cluster's own file placement is used only if each group is a single file.
    """
    reference, project = version["reference"], version["project"]
    hosts = client.dataset_placement(reference, project=project)["hosts"]
    counted_by = "the number of hosts with slots; give world_size for another number of ranks"
    own = _of_rank(groups, rank, len(hosts), counted_by)
    if groups < version["files"]:
        return own
    placed = client.dataset_placement(reference, project=project, host=hosts[rank]["node"])
    return sorted(file["number"] for file in placed["files"])


def _full_paths(url: str, names: list[str], *, is_alone: bool) -> list[str]:
    place = parse_data_url(url, "url")
    root = f"{place.place}/{place.prefix}".rstrip("/")
    is_the_file = is_alone and not (place.scheme == "file" and os.path.isdir(root))
    if place.revision:
        root = f"{place.place}@{place.revision}/{place.prefix}".rstrip("/")
    root = root if place.scheme == "file" else f"{place.scheme}://{root}"
    return [
        root if is_the_file and root.endswith(f"/{name}") else f"{root}/{name}" for name in names
    ]
