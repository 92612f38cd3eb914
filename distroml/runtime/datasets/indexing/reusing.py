"""Caches each file's scan result with a dataset version, so that the next version can skip unchanged files.

A scan depends on the file's name and contents, the options, the plan's settings and the scanning code. It is reused
only if all of these are unchanged, with the file's size and **stamp** (such as its ETag, or its times and inode)
standing in for its contents. Scans are stored in **sections**, one per batch of files, and a rank decompresses only the
sections that it needs. Data that cannot be decoded counts as a cache miss.

A stamp can miss a change: a disk corrupts the file, a mount makes up times or ETags, or a program writes through
``mmap``. ``--reread`` is for these cases. No job trains on the wrong data meanwhile, because each read checks its hash.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from functools import cache, lru_cache
from importlib import metadata
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec
import numpy as np
import zstandard
from blake3 import blake3
from msgspec import Struct

import distroml
from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets import index
from distroml.runtime.datasets.formats import detection
from distroml.runtime.datasets.formats.interface import Cut, Scanned
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.index import Field, Finding
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.stores.interface import Listed

RescanReason = Literal["new", "changed", "unstamped", "options", "settings", "code", "unkept"]
"""The reason why a file must be scanned again."""

MAX_STAMPS = 16
"""The maximum number of change stamps stored per file. Each node's copy of a directory has different ones."""

_KEY_BYTES: Final = 12
_CHOOSING_FILES: Final = ("include", "exclude", "missing_shards", "split", "subset")
"""The options that do not affect a scan. Every other option, including future ones, is part of the cache key."""
_NOT_SCANNING: Final = ("cache", "order", "previews", "reading", "registry", "stores", "tasks")
"""The sibling packages whose code does not affect a scan."""
_DECODING_LIBRARIES: Final = ("pyarrow", "pillow", "soundfile")


class _Scan(Struct, frozen=True, array_like=True):
    """The parts of a ``Scanned`` that ``parts.part_of`` uses, except for the schema, which most files share."""

    cuts: list[Cut]
    shared: Cut | None
    note: dict[str, Any]
    longest: list[tuple[int, int]]
    skipped: int
    findings: list[Finding]
    warnings: list[str]
    image_losses: set[str]


class _File(Struct, frozen=True, gc=False, array_like=True):
    stamps: tuple[bytes, ...]
    """Hashes of the stamps with which the file produced this scan, newest first."""
    settings: bytes
    schema: int
    scanned: bytes


class _Files(Struct, frozen=True):
    format: int
    schemas: list[tuple[Field, ...]]
    by_name: dict[str, _File]


class _Section(Struct, frozen=True):
    first: str
    last: str
    code: bytes
    options: bytes
    libraries: bytes
    files: bytes


class _Kept(NamedTuple):
    file: _File
    fields: tuple[Field, ...]


class EarlierScans:
    """The cached file scans of a previous dataset version, looked up under the current options.

    Args:
        data: the sections as serialized by ``joined``, or empty bytes if there are none.
    """

    def __init__(self, data: bytes, parsing: Parsing) -> None:
        options = msgspec.structs.asdict(parsing)
        self._options = _key(
            {name: options[name] for name in options if name not in _CHOOSING_FILES}
        )
        self._sections = _sections_in(data)
        self._unpacked = lru_cache(2)(self._unpack)  # files are asked for in order

    def is_unchanged(self, file: Listed) -> bool:
        """Return whether a file's scan is likely to be reused. This check does not need a plan."""
        cached = self._kept(file.name)
        return isinstance(cached, _Kept) and _has_stamp(cached.file, file)

    def of(self, plan: Plan, files: Iterable[Listed]) -> dict[str, Scanned | RescanReason]:
        """Map each file name to its cached scan, or to the reason why it must be scanned again."""
        settings = _SettingsKeys(plan)
        return {file.name: self._of(plan.format, file, settings) for file in files}

    def section(self, plan: Plan, found: Iterable[tuple[Listed, Scanned]]) -> bytes:
        """Serialize the scans of some files as a section for the next version to reuse."""
        settings, files = _SettingsKeys(plan), dict[str, _File]()
        schemas: dict[tuple[Field, ...], int] = {}
        for file, scanned in found:
            encoded = _encoded(_Scan(*(getattr(scanned, name) for name in _Scan.__struct_fields__)))
            stamps = [_stamp_key(file)] if file.stamp else []
            cached = self._kept(file.name, plan.format)
            if isinstance(cached, _Kept) and (
                cached.file.settings,
                cached.file.scanned,
                cached.fields,
            ) == (
                settings.of(file.name),
                encoded,
                scanned.fields,
            ):
                stamps += cached.file.stamps
            files[file.name] = _File(
                tuple(dict.fromkeys(stamps))[:MAX_STAMPS],
                settings.of(file.name),
                schemas.setdefault(scanned.fields, len(schemas)),
                encoded,
            )
        packed = zstandard.compress(_encoded(_Files(index.FORMAT, list(schemas), files)))
        libraries = _libraries_key(plan.format)
        return _encoded(
            _Section(min(files), max(files), _code_key(), self._options, libraries, packed)
        )

    def _of(self, format: str, file: Listed, settings: _SettingsKeys) -> Scanned | RescanReason:
        cached = self._kept(file.name, format)
        if not isinstance(cached, _Kept):
            return cached
        if not file.stamp or not cached.file.stamps:
            return "unstamped"
        if not _has_stamp(cached.file, file):
            return "changed"
        if cached.file.settings != settings.of(file.name):
            return "settings"
        try:
            scan = decode_msgpack(cached.file.scanned, type=_Scan)
        except UNDECODABLE:
            return "unkept"
        return Scanned(fields=cached.fields, **msgspec.structs.asdict(scan))

    def _kept(self, name: str, format: str = "") -> _Kept | RescanReason:
        if not self._sections:
            return "unkept"
        place = bisect_left(self._sections, name, key=lambda entry: entry.last)
        if place == len(self._sections) or name < (section := self._sections[place]).first:
            return "new"
        if section.code != _code_key():
            return "code"
        if section.options != self._options:
            return "options"
        if (files := self._unpacked(place)) is None:
            return "unkept"
        if (file := files.by_name.get(name)) is None:
            return "new"
        if format and section.libraries != _libraries_key(format):
            return "code"
        return _Kept(file, files.schemas[file.schema])

    def _unpack(self, place: int) -> _Files | None:
        try:
            files = index.unpack(self._sections[place].files, _Files)
        except UNDECODABLE:
            return None
        is_whole = all(0 <= file.schema < len(files.schemas) for file in files.by_name.values())
        return files if is_whole else None


def joined(sections: Iterable[bytes]) -> bytes:
    """Combine the results of ``EarlierScans.section`` into the data that the next version's ``EarlierScans`` reads."""
    return msgspec.msgpack.encode(list(sections))


def _sections_in(data: bytes) -> list[_Section]:
    try:
        encoded = decode_msgpack(data, type=list[bytes])
        sections = [decode_msgpack(raw, type=_Section) for raw in encoded]
    except UNDECODABLE:
        return []
    return sorted(sections, key=lambda entry: entry.last)


class _SettingsKeys:
    """Hashes of the settings that each file's scan depends on: all of them, unless the format has ``settings_for``."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._narrowed = getattr(format_named(plan.format), "settings_for", None)
        self._of_all = b"" if self._narrowed else _key((plan.format, plan.settings))

    def of(self, name: str) -> bytes:
        if self._narrowed is None:
            return self._of_all
        return _key((self._plan.format, self._narrowed(name, self._plan.settings)))


def _has_stamp(cached: _File, file: Listed) -> bool:
    return _stamp_key(file) in cached.stamps


def _stamp_key(file: Listed) -> bytes:
    return _key((file.size_bytes, file.stamp))


@cache
def _code_key() -> bytes:
    """Hash the source of the scanning code, since a manual version number could be forgotten."""
    package = Path(__file__).parent.parent
    paths = [
        path
        for path in sorted(package.rglob("*.py"))
        if path.relative_to(package).parts[0] not in _NOT_SCANNING
    ]
    return _key([distroml.__version__, *(path.read_bytes() for path in paths)])


@cache
def _libraries_key(format: str) -> bytes:
    """Hash the versions of a format's libraries, since releases differ in what they accept and how they name types."""
    names = () if format in detection.OF_LINES else _DECODING_LIBRARIES
    return _key([[dist.version for dist in metadata.distributions(name=name)] for name in names])


def _key(value: object) -> bytes:
    return blake3(_encoded(value)).digest(_KEY_BYTES)


def _encoded(value: object) -> bytes:
    return msgspec.msgpack.encode(value, enc_hook=_plain, order="deterministic")


def _plain(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    raise NotImplementedError(f"a scan cannot keep a {type(value).__name__}")
