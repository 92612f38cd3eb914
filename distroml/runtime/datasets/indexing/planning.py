"""The first indexing step: choosing which files to read, and in which format."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import Struct

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import encodings, partitions, pictures
from distroml.runtime.datasets.formats.interface import Format
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.formats.metadata import Metadata
from distroml.runtime.datasets.index import name_problem
from distroml.runtime.datasets.indexing import choosing, comparing, misspelt_fields
from distroml.runtime.datasets.indexing.choosing import some
from distroml.runtime.datasets.indexing.metadata import queried_metadata
from distroml.runtime.datasets.indexing.metadata.describing import join_metadata
from distroml.runtime.datasets.indexing.splits import cards, naming, split_files
from distroml.runtime.datasets.indexing.streams import once_available, read_range
from distroml.runtime.datasets.queries import query
from distroml.runtime.datasets.stores.interface import DataStore, Listed

MAX_FILES = 10_000_000
MAX_MANIFEST_BYTES = 2**28

_OF_ALL_FORMATS: Final = (
    "format",
    "include",
    "exclude",
    "on_error",
    "chunk_bytes",
    "partitions",
    "missing_shards",
    "split",
    "subset",
    "columns",
    "casts",
    "filter",
)


class Plan(Struct, frozen=True, kw_only=True):
    """The format, files and settings on which all hosts that scan a dataset must agree."""

    format: str
    files: list[Listed]
    """The files to scan, sorted by name."""
    settings: dict[str, Any] = {}
    warnings: tuple[str, ...] = ()
    """Warnings from planning, such as which files were skipped."""
    metadata: Metadata | None = None
    """The metadata rows of an image or audio dataset. The merge adds them, so no scan depends on them."""

    @property
    def digest(self) -> str:
        # Stamps are excluded, because each node may have its own copy of a directory.
        agreed = (self.format, [file[:2] for file in self.files], self.settings)
        encoded = msgspec.msgpack.encode(agreed, order="deterministic")
        sources = self.metadata.sources if self.metadata else ()
        return blake3(b"".join([encoded, *(span.hash for span in sources)])).hexdigest()


def plan(
    store: DataStore, parsing: Parsing, is_known: Callable[[Listed], bool] = lambda file: False
) -> Plan:
    """List a store and choose the files and format to index. Raise ``InvalidDataset`` if nothing fits ``parsing``.

    ``is_known`` returns whether a file is unchanged since the previous version, so that its schema need not be probed.
    """
    listed = _listed(store)
    matching = choosing.matching(listed, parsing)
    if not matching:
        raise InvalidDataset(
            f"--include and --exclude leave none of the files in {store.url}, which are {some(listed)}."
        )
    by_name = {file.name: file for file in listed}
    card = _card(store, by_name, parsing)
    split_choice = None
    if parsing.split is not None or parsing.subset is not None:
        names = [file.name for file in matching]
        split_choice = split_files.choose(
            names, list(by_name), card, lambda name: _whole(store, name, by_name), parsing
        )
        matching = [by_name[name] for name in split_choice.names]
    choice = choosing.choose(matching, parsing, lambda file: read_range(store, file, 0, HEAD_BYTES))
    format = format_named(choice.format)
    _check_options(format, parsing)
    manifests = choosing.manifests(listed, format.name)
    if split_choice:
        manifests = split_files.own_manifests(manifests, choice.names)
    metadata_join = join_metadata(store, format, choice.names, listed, parsing)
    selection = metadata_join.selection or format.select(
        sorted({*choice.names, *manifests}), lambda name: _whole(store, name, by_name), parsing
    )
    files = [_checked(store, name, by_name) for name in sorted(set(selection.names))]
    used = {*selection.names, *manifests, *metadata_join.told_of}
    names = [file.name for file in files]
    partition_settings, partition_warnings = partitions.settings_of(names, format.name, parsing)
    warnings = [
        *(split_choice.warnings if split_choice else ()),
        *(cards.check(card, names, parsing) if parsing.split is None else ()),
        *naming.check_splits(names, format.name, parsing),
        *naming.check_complete(names, list(by_name), format.name, parsing),
        *choice.warnings,
        *selection.warnings,
        *metadata_join.warnings,
        *partition_warnings,
    ]
    if skipped := [file for file in matching if file.name not in used]:
        warnings.append(f"Passed over, as no samples of {format.name}: {some(skipped)}.")
    if copies := choosing.likely_copies(files):
        warnings.append(
            f"Read as well as the file of the same name beside it: {some(copies)}. If that is a copy, its samples "
            "count twice; leave it out with --exclude."
        )
    settings = selection.settings | partition_settings | pictures.settings_of(parsing.images)
    settings |= query.settings_of(parsing)
    if rows := metadata_join.metadata:
        rows, query_warnings = queried_metadata.kept(rows, format, settings, parsing)
        files, warnings = [by_name[name] for name in rows.names], [*query_warnings, *warnings]
    misspelt_fields.check(store, files, format.name, settings)
    comparing.precheck(store, files, format.name, settings, parsing, is_known)
    return Plan(
        format=format.name,
        files=files,
        settings=settings,
        warnings=tuple(warnings),
        metadata=rows,
    )


def _listed(store: DataStore) -> list[Listed]:
    listed = once_available(lambda: list(islice(store.list(), MAX_FILES + 1)))
    if len(listed) > MAX_FILES:
        raise InvalidDataset(
            f"{store.url} has more than {MAX_FILES:,} files. Register its folders one by one, or pack the files "
            "into tar archives."
        )
    # Some programs mark a folder in a bucket with an object whose name ends with a slash.
    files = sorted(file for file in listed if file.name and not file.name.endswith("/"))
    if not files:
        raise InvalidDataset(
            f"There are no files in {store.url}. Names that begin with a dot do not count."
        )
    return files


def _card(store: DataStore, by_name: dict[str, Listed], parsing: Parsing) -> bytes:
    """Read the dataset card, or return empty bytes. A very large card is read only to select a split or subset."""
    card, decides = by_name.get(cards.CARD), (parsing.split, parsing.subset) != (None, None)
    if card is None or (card.size_bytes > cards.MAX_CARD_BYTES and not decides):
        return b""
    return _whole(store, cards.CARD, by_name)


def _check_options(format: Format, parsing: Parsing) -> None:
    for option in parsing.__struct_fields__:
        is_read = option in _OF_ALL_FORMATS or option in format.options
        is_read |= option == pictures.SETTING and format.name in pictures.FORMATS
        if not is_read and getattr(parsing, option) is not None:
            raise InvalidDataset(
                f"The files are read as {format.name}, and that format has no --{option.replace('_', '-')}. Leave "
                "it out, or give another --format.",
                field=f"parsing.{option}",
            )
    if parsing.encoding is not None:
        encodings.declared(parsing.encoding)


def _checked(store: DataStore, name: str, by_name: dict[str, Listed]) -> Listed:
    if name not in by_name:
        raise InvalidDataset(
            f"The dataset needs the file {name!r}, which {store.url} does not have."
        )
    if problem := name_problem(name):
        raise InvalidDataset(
            f"The name {name!r} in {store.url} {problem}. Rename the file, or leave it out with --exclude."
        )
    return by_name[name]


def _whole(store: DataStore, name: str, by_name: dict[str, Listed]) -> bytes:
    file = _checked(store, name, by_name)
    if file.size_bytes > MAX_MANIFEST_BYTES:
        raise InvalidDataset(
            f"{name} has more than {MAX_MANIFEST_BYTES:,} bytes, too many for a description of other files."
        )
    return read_range(store, file, 0, file.size_bytes) if file.size_bytes else b""
