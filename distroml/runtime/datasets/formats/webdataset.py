"""The WebDataset format: tar archives in which adjacent members with the same stem form one sample.

The stem ends at the first dot of a member's base name.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, BinaryIO

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import tar
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.members import UNDECODABLE_VALUE, codec_of
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import (
    Broken,
    Tally,
    Tape,
    scan_with,
    without_left_out,
)
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import SeenFields, all_fields

KEY = "__key__"
MAX_EXTENSIONS = 256
"""The limit on distinct extensions in an archive. More suggest dots in keys, as in ``photo.2024-05-01.jpg``."""
_LINK = -1
"""The sentinel size of a member that is a link."""
_OVERHEAD_BYTES = 160

_Group = tuple[bytes, list[tuple[bytes, int, int]]]
"""A sample's key, with the extension, offset and size of each of its tar members."""


class WebDataset:
    name = "webdataset"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        refuse_mixed_splits(names, parsing)
        return Selection(list(names))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        # Samples need not have the same members: some are .jpg and some .png.
        return _in_order(all_fields(fields)), settings

    def decode(self, chunk: Chunk) -> Rows:
        return without_left_out(_Samples(chunk), chunk)


class _Samples:
    """The samples of a tar chunk, indexed by flat arrays.

    An object per member would double the read time, through cache misses and garbage collection.
    """

    def __init__(self, chunk: Chunk) -> None:
        data = chunk.data
        numbers: dict[bytes, int] = {}
        members: list[int] = []
        firsts, keys = [0], []
        for key, group in _groups(tar.checked_members(data)):
            for extension, at, size in group:
                members += numbers.setdefault(extension, len(numbers)), at, at + size
            firsts.append(len(members))
            keys.append(key.decode(errors="replace"))
        self._data, self._keys = chunk.keeper.kept(data), tuple(keys)
        self._members, self._firsts = array("q", members), array("q", firsts)
        self._decoders = [(name, codec_of(name).decode) for name in map(_field_name, numbers)]
        if (wanted := chunk.wanted) is not None:  # other fields are dropped later, so skip decoding
            self._decoders = [
                (name, decode if name in wanted else len) for name, decode in self._decoders
            ]
        self.size_bytes = len(data) + _OVERHEAD_BYTES * len(keys)

    def __getitem__(self, row: int, /) -> Sample:
        data, members, sample = self._data, self._members, {KEY: self._keys[row]}
        for at in range(self._firsts[row], self._firsts[row + 1], 3):
            name, decode = self._decoders[members[at]]
            sample[name] = decode(data[members[at + 1] : members[at + 2]])
        return sample


def _groups(members: Iterable[tar.Member]) -> Iterator[_Group]:
    key = b""
    group: list[tuple[bytes, int, int]] = []
    for kind, name, at, size in members:
        if kind != tar.FILE:
            if kind not in tar.LINKS:
                continue
            size = _LINK
        base = name.rfind(b"/") + 1
        dot = name.find(b".", base)
        # Skip members without an extension, hidden files (macOS adds ._name), and WebDataset's __metadata__.
        if dot <= base or (name[0] == 95 and name.partition(b"/")[0].endswith(b"__")):
            continue
        if name[:dot] != key:
            if group:
                yield key, group
            key, group = name[:dot], []
        group.append((name[dot + 1 :], at, size))
    if group:
        yield key, group


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    values = SeenFields()
    tape, end = Tape(stream, size_bytes), 0
    seen: dict[bytes, frozenset[str]] = {}
    kinds: dict[frozenset[str], frozenset[str]] = {}
    extensions: set[str] = set()
    for key, members in _groups(_whole(tar.members(tape.read, size_bytes, checks=True))):
        names = frozenset(_field_name(extension) for extension, _, _ in members)
        _refuse_scattered(key, seen.get(key), names)
        seen[key] = kinds.setdefault(names, names)
        if problem := _problem((key, members), tape, values, tally.wanted):
            tally.reject(problem)
        else:
            tally.keep([sum(size for _, _, size in members)])
            extensions |= names
        if len(extensions) > MAX_EXTENSIONS:
            raise Broken(
                f"its members have more than {MAX_EXTENSIONS} extensions, such as {max(names)!r}; the name of a "
                "sample ends at the first dot"
            )
        _, at, size = members[-1]
        end = at + max(size, 0) + -max(size, 0) % tar.BLOCK
        if end - tape.start >= tally.chunk_bytes:
            tape.cut(end, tally)
    tape.cut(end, tally)
    if extensions:
        typed = {values.field(name, codec_of(name).type) for name in extensions}
        tally.found.fields = _in_order({Field(KEY, "string"), *typed})


def _whole(members: Iterable[tar.Member]) -> Iterator[tar.Member]:
    """Yield the members, raising ``Broken`` for sparse members or a missing end marker.

    Only the end marker proves that the last sample has all its members.
    """
    kind = b""
    for member in members:
        kind = member[0]
        if kind == tar.SPARSE:
            raise Broken("it has sparse members; write it without --sparse")
        yield member
    if kind != tar.END:
        raise Broken("it is cut off")


def _refuse_scattered(key: bytes, before: frozenset[str] | None, now: frozenset[str]) -> None:
    if before is not None and before.isdisjoint(now):
        raise Broken(
            f"the members of the sample {key.decode(errors='replace')!r} do not follow each other; write the archive "
            "with tar --sort=name"
        )


def _problem(group: _Group, tape: Tape, values: SeenFields, wanted: frozenset[str] | None) -> str:
    """Return why a sample cannot be decoded, or an empty string if it is valid."""
    key, members = group
    names: set[str] = set()
    for extension, at, size in members:
        name = _field_name(extension)
        if wanted is not None and name not in wanted:
            continue
        codec = codec_of(name)
        try:
            if name in names:
                raise Broken("it is there twice")
            if size == _LINK:
                raise Broken("it is a link; write the archive with tar -h --hard-dereference")
            values.see(name, codec.type, (codec.check or codec.decode)(tape.read(at, at + size)))
        except UNDECODABLE_VALUE as error:
            return f"{(key + b'.' + extension).decode(errors='replace')}: {error}"
        names.add(name)
    return ""


def _field_name(extension: bytes) -> str:
    return extension.decode(errors="replace").lower()


def _in_order(fields: Iterable[Field]) -> tuple[Field, ...]:
    return tuple(sorted(fields, key=lambda field: (field.name != KEY, field.name)))


FORMAT: Format = WebDataset()
