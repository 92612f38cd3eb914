"""Partial indexes: the results of scanning some files, which each host sends to the merge."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import zstandard
from msgspec import Struct
from numpy.typing import NDArray

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets import index
from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.formats.interface import Scanned
from distroml.runtime.datasets.index import Field, Finding
from distroml.runtime.datasets.stores.interface import Listed

if TYPE_CHECKING:
    from distroml.runtime.datasets.indexing.planning import Plan


class Long(Struct, frozen=True, gc=False, array_like=True):
    """The size and location of one of the largest samples."""

    size_bytes: int
    file: str
    number: int


class Remarks(Struct, kw_only=True):
    """Scan results other than chunks: schemas, largest samples, skipped samples and warnings.

    Lists are sorted before they are truncated, so the merged result does not depend on how the files were distributed.
    """

    schemas: list[tuple[str, tuple[Field, ...]]] = []
    """The first file with each set of fields."""
    longest: list[Long] = []
    skipped: int = 0
    findings: list[Finding] = []
    warnings: list[tuple[str, str]] = []
    """Pairs of file name and warning message."""
    warning_count: int = 0
    image_losses: dict[str, str] = {}
    """The first affected file for each type of loss in RGB conversion."""

    def add(self, other: Remarks) -> None:
        self.schemas += other.schemas
        self.skipped += other.skipped
        for loss, file in other.image_losses.items():
            self.image_losses[loss] = min(file, self.image_losses.get(loss, file))
        self.warning_count += other.warning_count
        self.longest = sorted(
            self.longest + other.longest,
            key=lambda sample: (-sample.size_bytes, sample.file, sample.number),
        )[: index.MAX_LONGEST]
        if other.findings:
            findings = sorted(
                self.findings + other.findings, key=lambda finding: (finding.file, finding.line)
            )
            self.findings = findings[: index.MAX_FINDINGS]
        if other.warnings:
            self.warnings = sorted(self.warnings + other.warnings)[: index.MAX_WARNINGS]

    def sentences(self) -> list[str]:
        more = self.warning_count - len(self.warnings)
        shown = [
            *pictures.loss_warnings(self.image_losses),
            *(sentence for _, sentence in self.warnings),
        ]
        return [*shown, f"There are {more:,} more warnings."] if more > 0 else shown


@dataclass(frozen=True, eq=False)
class Part:
    """A partial index, with the tables of an ``Index`` for a subset of its files."""

    names: list[str]
    files: NDArray[np.void]
    chunks: NDArray[np.void]
    notes: list[dict[str, Any]]
    remarks: Remarks

    @property
    def warnings(self) -> list[str]:
        return self.remarks.sentences()


class Notes:
    """Deduplicates the decoding metadata of files, and numbers the entries in order of first appearance."""

    def __init__(self) -> None:
        self.all: list[dict[str, Any]] = []
        self._numbers: dict[bytes, int] = {}

    def number_of(self, note: dict[str, Any]) -> int:
        key = msgspec.msgpack.encode(note, order="deterministic")
        if key not in self._numbers:
            self._numbers[key] = len(self.all)
            self.all.append(decode_msgpack(key))  # normalized as if stored
        return self._numbers[key]


def part_of(found: Iterable[tuple[Listed, Scanned]]) -> Part:
    """Build a partial index from file scans in name order. ``reusing`` must store every scan field used here."""
    names: list[str] = []
    files, chunks = bytearray(), bytearray()
    notes, remarks = Notes(), Remarks()
    schemas: dict[tuple[Field, ...], str] = {}
    for file, scanned in found:
        shared = scanned.shared
        span = (shared.offset, shared.length, shared.hash) if shared else (0, 0, b"")
        row = (file.size_bytes, notes.number_of(scanned.note), *span)
        files += np.array([row], index.FILE_ROW).tobytes()
        cuts = [
            (len(names), cut.offset, cut.length, cut.rows, cut.detail, cut.hash)
            for cut in scanned.cuts
            if cut.rows
        ]
        chunks += np.array(cuts, index.CHUNK_ROW).tobytes()
        names.append(file.name)
        if cuts:
            schemas.setdefault(scanned.fields, file.name)
        remarks.add(_remarks_on(file.name, scanned))
    remarks.schemas = [(name, fields) for fields, name in schemas.items()]
    tables = np.frombuffer(files, index.FILE_ROW), np.frombuffer(chunks, index.CHUNK_ROW)
    return Part(names, *tables, notes.all, remarks)


def _remarks_on(name: str, scanned: Scanned) -> Remarks:
    return Remarks(
        longest=[Long(size_bytes, name, number) for size_bytes, number in scanned.longest],
        skipped=scanned.skipped,
        image_losses=dict.fromkeys(scanned.image_losses, name),
        findings=scanned.findings,
        warnings=[(name, sentence) for sentence in scanned.warnings],
        warning_count=len(scanned.warnings),
    )


class _Packed(Struct, frozen=True, kw_only=True):
    format: int
    names: list[str]
    files: list[bytes]
    chunks: list[bytes]
    notes: list[dict[str, Any]]
    remarks: Remarks


def encode_part(part: Part) -> bytes:
    packed = _Packed(
        format=index.FORMAT,
        names=part.names,
        files=index.to_columns(part.files),
        chunks=index.to_columns(part.chunks),
        notes=part.notes,
        remarks=part.remarks,
    )
    return zstandard.compress(msgspec.msgpack.encode(packed, order="deterministic"))


def encode_plan(plan: Plan) -> bytes:
    """Serialize an indexing plan without the files' change stamps, such as ETags.

    Stamps may differ between nodes, and older nodes cannot decode them.
    """
    files = [(file.name, file.size_bytes) for file in plan.files]
    return msgspec.msgpack.encode(msgspec.structs.asdict(plan) | {"files": files})


def decode_part(data: bytes) -> Part:
    """Decode and validate a partial index from untrusted bytes. Raise ``InvalidDataset`` if it is invalid."""
    try:
        packed = index.unpack(data, _Packed)
        files = index.from_columns(packed.files, index.FILE_ROW)
        chunks = index.from_columns(packed.chunks, index.CHUNK_ROW)
        index.check_tables(packed.names, files, chunks, packed.notes)
        part = Part(packed.names, files, chunks, packed.notes, packed.remarks)
        _check_remarks(part)
    except UNDECODABLE as error:
        raise InvalidDataset(f"This is not a part of a dataset's index: {error}.") from None
    return part


def _check_remarks(part: Part) -> None:
    counted = np.bincount(part.chunks["file"], part.chunks["rows"], len(part.names))
    rows = dict(zip(part.names, counted.tolist(), strict=True))
    if not all(0 <= sample.number < rows.get(sample.file, 0) for sample in part.remarks.longest):
        raise ValueError("it names samples that it does not have")
    if not all(0 <= count < 2**48 for count in (part.remarks.skipped, part.remarks.warning_count)):
        raise ValueError("its counts cannot be")
