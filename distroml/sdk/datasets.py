"""``distroml.dataset``: opens a registered dataset, a mix, or plain files, within a job or anywhere else."""

from __future__ import annotations

import os
import tempfile
import warnings
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from distroml.client import Client
from distroml.client.calls.datasets import absolute, parsing_document
from distroml.client.code.preparing import Place
from distroml.client.transport.target import default_project
from distroml.common.decoders import convert
from distroml.common.text.quantities import counted
from distroml.errors import InvalidRequest, NotFound, Unavailable
from distroml.model.datasets.dataset import Parsing, PinnedDataset
from distroml.runtime.datasets.cache.client import NodeLink
from distroml.runtime.datasets.index import Index, decode_stream
from distroml.runtime.datasets.order.sizing import lanes_for
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.reading.opening import of_job, own_supply
from distroml.runtime.datasets.reading.transforms import Transform
from distroml.runtime.datasets.reading.waits import with_retries
from distroml.runtime.datasets.registry import paths
from distroml.runtime.datasets.schema import labels

if TYPE_CHECKING:
    from distroml.client import types

REMEMBERED_DATASETS = 16
_opened: deque[tuple[str, labels.Classes]] = deque(maxlen=REMEMBERED_DATASETS)
"""The names and classes of the labeled datasets that this process opened most recently."""


def dataset(
    reference: Place | Mapping[str, float] | None = None,
    *,
    transform: Transform | None = None,
    seed: int = 0,
    url: str | None = None,
    project: str | None = None,
    classes: Mapping[str, Sequence[str]] | Literal[False] | None = None,
    pin: bool = True,
    **parsing: Any,
) -> Dataset:
    """Open a registered dataset, a mix of datasets, or the files at a path or URL.

    Within a job, the job's node serves registered datasets. Elsewhere, this process reads the files itself, with its
    own credentials, and caches what it downloads below ``DISTROML_CACHE_DIR`` (default: ``~/.cache/distroml``).
    ``DISTROML_CACHE_BYTES`` limits that cache, and 0 disables it. A reader keeps up to 1 GiB of decompressed data in
    memory, or ``DISTROML_UNPACKED_BYTES``, and the rest in ``TMPDIR``.

    Args:
        reference: a version such as ``wiki@3``, a name such as ``wiki``, a mix such as ``{"wiki@3": 0.7, "code@1":
            0.3}``, or a path or URL. A name means the newest version; in a job, the newest at submission, which then
            cannot be removed. A path or URL is indexed now and needs no cluster. Defaults to the job's ``dataset``.
        transform: a function applied to each sample, either ``f(sample)`` or ``f(sample, seed, epoch, id)``. It must
            return exactly one sample. Before each call, the global generators of torch, NumPy and ``random`` are seeded
            from the seed, the epoch and the sample's id. Seed a generator of your own from the arguments.
        seed: the seed for the sample order of ``batches`` and for the transform.
        url: the cluster's nodes. Defaults to the job's own node, or else to the command line's setting.
        project: the dataset's project. Defaults to the job's project, or else to ``DISTROML_PROJECT``.
        classes: for each label field, the class names in the order that defines their numbers, such as
            ``train.classes``. False leaves labels as they are stored.
        pin: for a path or URL in a job, whether a restart reads the same files that the job found there before.
            If they were removed or rewritten, the job warns and reads the current files. A job can pin 32 paths, but
            not a list of files that the script builds itself. A later job that continues it reads the current files.
        parsing: for a path or URL, the fields of ``distroml.model.datasets.dataset.Parsing``, such as ``format="csv"``.

    Raises:
        NotFound: there is no such dataset.
        InvalidDataset: the files cannot be read.
    """
    how = _parsing(parsing)
    weights = {} if reference is None else _weights(reference)
    _check_options([_is_path_or_url(source) for source in weights], how, url, project)
    if not pin and not any(map(_is_path_or_url, weights)):
        raise InvalidRequest(
            "pin=False is for a path or URL; a job always keeps its version of a registered dataset."
        )
    members = with_retries(_of_job) if reference is None else []
    for source, weight in weights.items():
        member = (
            _open_path(source, how, pin=pin)
            if _is_path_or_url(source)
            else _named(str(source), url, project)
        )
        members.append(replace(member, weight=weight))
    opened = Dataset(members, transform=transform, seed=seed, classes=classes)
    if opened.classes and classes is None:
        _warn_of_classes(opened)
    return opened


def _warn_of_classes(opened: Dataset) -> None:
    """Warn if labels were renumbered, or are numbered differently than in a dataset opened earlier.

    This is only a warning, because only the script knows which of its datasets feed the same model.
    """
    if any(member.renumbering for member in opened.members):
        warnings.warn(labels.told(repr(opened), opened.classes), stacklevel=3)
    for other, classes in _opened:
        for field in classes.keys() & opened.classes.keys():
            if labels.disagree(classes[field], opened.classes[field]):
                warnings.warn(
                    f"{other} and {opened!r} give the same classes other numbers in {field!r}. If they are for one model, open "
                    "the second with classes=first.classes.",
                    stacklevel=3,
                )
    _opened.append((repr(opened), opened.classes))


def fetched(
    client: Client, reference: str, project: str | None
) -> tuple[types.DatasetDetails, Index]:
    """Download the details and the index of a dataset version from a cluster."""
    version = client.dataset(reference, project=project or default_project())
    with tempfile.TemporaryDirectory(prefix="distroml-") as directory:
        path = Path(directory, "index")
        client.download_dataset_index(version["reference"], path, project=version["project"])
        with path.open("rb") as file:
            return version, decode_stream(file.read, path.stat().st_size)


def _weights(reference: Any) -> dict[Place, float]:
    if isinstance(reference, Mapping) and isinstance(reference.get("mix"), Mapping):
        reference = reference["mix"] if len(reference) == 1 else reference  # as in a job's file
    pairs = list(reference.items()) if isinstance(reference, Mapping) else [(reference, 1.0)]
    for source, weight in pairs:
        if not isinstance(source, str | os.PathLike) or not isinstance(weight, Real):
            raise InvalidRequest(
                f"A dataset is a name, a path, a URL, or a dict of those with numbers as weights; not {reference!r}."
            )
    return {source: float(weight) for source, weight in pairs}


def _parsing(options: dict[str, Any]) -> Parsing:
    try:
        return convert(parsing_document(options), Parsing)
    except msgspec.ValidationError as error:
        known = ", ".join(Parsing.__struct_fields__)
        raise InvalidRequest(f"distroml.dataset: {error}. Files are read by: {known}.") from None


def _check_options(
    are_places: list[bool], how: Parsing, url: str | None, project: str | None
) -> None:
    if how != Parsing() and not any(are_places):
        raise InvalidRequest(
            "How the files of a registered dataset are read was settled by 'distroml dataset add'. Options such as "
            "format are for a path or URL; write a relative one as './data'."
        )
    if (url, project) != (None, None) and all(are_places):
        raise InvalidRequest(
            "url and project say where the name of a registered dataset is looked up, and no such name is given."
        )


def _is_path_or_url(reference: Place) -> bool:
    """Return whether ``reference`` is a path or URL rather than the name of a registered dataset.

    A directory ``wiki`` does not shadow the dataset ``wiki``, but ``train.jsonl`` means the file if it exists.
    """
    if not isinstance(reference, str) or "/" in reference or reference.startswith((".", "~")):
        return True
    return "." in reference and os.path.isfile(reference)


def _of_job() -> list[Member]:
    link = NodeLink.of_environment()
    if link is None or not link.pinned():
        why = "this is not a job" if link is None else "this job names no registered dataset"
        raise InvalidRequest(
            f"distroml.dataset() is the 'dataset' of the job, and {why}. Name one, as in distroml.dataset('wiki')."
        )
    return of_job(link)


def _named(reference: str, url: str | None, project: str | None) -> Member:
    try:
        link = NodeLink.of_environment() if url is None else None
        if link is not None:
            return with_retries(lambda: _through_node(link, reference, project), what=reference)
        return _through_client(reference, url, project)
    except (NotFound, Unavailable) as error:
        if os.path.isdir(reference):
            raise type(error)(
                f"{error.detail} For the directory here, write './{reference}'."
            ) from None
        raise


def _through_node(link: NodeLink, reference: str, project: str | None) -> Member:
    pinned = [
        pin for pin in link.pinned() if reference in (pin.dataset.reference, pin.dataset.name)
    ]
    if len(pinned) == 1:
        version, lanes = pinned[0].dataset, pinned[0].lanes
    else:
        version = link.resolve(reference)
        lanes = lanes_for(version.extent, shuffle=version.shuffle)
    if project not in (None, version.project):
        raise InvalidRequest(
            f"A job reads the datasets of its own project, '{version.project}'. Leave project out, or give url as well."
        )
    return of_job(link, [PinnedDataset(dataset=version, lanes=lanes)])[0]


def _through_client(reference: str, url: str | None, project: str | None) -> Member:
    with Client(url) as client:
        version, index = fetched(client, reference, project)
    lanes = lanes_for(index.extent, shuffle=version["shuffle"])
    return Member(version["reference"], index, own_supply(version["url"]), lanes)


def _open_path(place: Place, how: Parsing, *, pin: bool) -> Member:
    """Index the files at a path or URL with the parsing options ``how``, and warn about any problems.

    With ``pin``, a restarted job reads the same files that it found there before.
    """
    link = NodeLink.of_environment() if pin else None
    if link and link.address.run_dir:
        member = paths.pinned(absolute(place), how, link)
    else:
        member = paths.open_unpinned(absolute(place), how)
    where, index = member.name, member.index
    if skipped := index.summary.skipped:
        first = index.summary.findings[0]
        warnings.warn(
            f"{counted(skipped, 'broken sample')} of {where} left out; the first: {first.file}, line {first.line}: {first.reason}",
            stacklevel=3,
        )
    for warning in index.summary.warnings:
        warnings.warn(f"{where}: {warning}", stacklevel=3)
    return member
