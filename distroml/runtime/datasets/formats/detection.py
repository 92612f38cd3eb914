"""Detects a file's format from its name and first bytes, without importing the formats' libraries."""

from __future__ import annotations

import io
import posixpath
import re
from typing import Final

from distroml.errors import UNDECODABLE
from distroml.runtime.datasets.formats import compression, encodings, jsonl, lines

SUFFIXES: Final = {
    "jsonl": (".jsonl", ".ndjson", ".jsonlines", ".ldjson", ".json"),
    "text": (".txt", ".text"),
    "csv": (".csv", ".tsv", ".tab", ".psv"),
    "parquet": (".parquet", ".parq", ".pq"),
    "arrow": (".arrow", ".arrows", ".feather", ".ipc"),
    "webdataset": (".tar", ".tgz"),
    "mds": (".mds",),
    "tokens": (".bin", ".npy"),
    "images": (
        ".jpg",
        ".jpeg",
        ".png",
        ".gif",
        ".bmp",
        ".webp",
        ".tif",
        ".tiff",
        ".ppm",
        ".pgm",
        ".pbm",
        ".pnm",
        ".jfif",
        ".avif",
        ".jp2",
    ),
    "audio": (".wav", ".wave", ".flac", ".ogg", ".oga", ".opus", ".mp3", ".aif", ".aiff"),
    "npy": (),  # the name of a file does not distinguish it from tokens
}
PROSE: Final = (".md", ".markdown", ".mdx", ".rst", ".adoc", ".org", ".tex")
"""Suffixes of documentation files, which accompany all sorts of data and so are read only on request."""
MANIFESTS: Final = {
    "arrow": ("state.json", "dataset_info.json", "dataset_dict.json"),
    "mds": ("index.json",),
    "tokens": ("tokens.json", ".idx"),
    "parquet": ("00000000000000000000.json", "_last_checkpoint"),  # of a Delta table
}
"""The names or suffixes of each format's manifest files, which describe the data files but hold no samples."""
METADATA: Final = ("metadata.csv", "metadata.jsonl", "metadata.parquet")
"""The names of metadata tables, whose rows refer to nearby image or audio files by ``FILE_NAME``."""
FILE_NAME: Final = "file_name"
OF_LINES: Final = ("jsonl", "text", "csv")
OF_FOLDERS: Final = ("images", "audio")
"""The formats in which a file is a sample."""

_FORMAT_OF_SUFFIX: Final = {
    suffix: name for name, suffixes in SUFFIXES.items() for suffix in suffixes
}
_MAGIC: Final = {
    "parquet": re.compile(rb"PAR1[\x00-\x1f]"),
    "arrow": re.compile(rb"ARROW1\0\0|\xff\xff\xff\xff..\0\0\x10\0\0\0", re.DOTALL),
    "webdataset": re.compile(rb".{257}ustar(?:  )?\0", re.DOTALL),
    "tokens": re.compile(rb"\x93NUMPY"),
    "images": re.compile(
        rb"\x89PNG\r\n|\xff\xd8\xff[\xdb\xe0-\xef]|GIF8[79]a.{0,8}\0|RIFF....WEBP", re.DOTALL
    ),
    "audio": re.compile(
        rb"(?:RIFF|RF64)....WAVE|fLaC[\0\x80]\0\0\x22|OggS\0\x02|ID3[\x02-\x04]\0[\0\x40\x80]\0",
        re.DOTALL,
    ),
}
_UNREADABLE: Final = (
    (
        re.compile(rb"version https://git-lfs\.github\.com/spec/"),
        "it is a pointer of Git LFS, and not the data; fetch that with `git lfs pull`",
    ),
    (
        re.compile(
            rb"PK\x03\x04.{26}(?:\[Content_Types\]|_rels/|docProps/|xl/|mimetype)|\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
            re.DOTALL,
        ),
        "it is a spreadsheet or another office document; save it as CSV",
    ),
    (re.compile(rb"PK\x03\x04.\0|PK\x05\x06\0\0", re.DOTALL), "it is a zip archive; unpack it"),
    (re.compile(rb"7z\xbc\xaf\x27\x1c|Rar!\x1a\x07"), "it is a 7z or rar archive; unpack it"),
    (
        re.compile(rb"\x04\x22\x4d\x18[\x40-\x7f]|\xff\x06\0\0sNaPpY"),
        "it is compressed with LZ4 or Snappy; unpack it, or use gzip, zstd, bzip2 or xz",
    ),
    (re.compile(rb"%PDF-\d\.\d"), "it is a PDF document"),
)
_WEB_PAGE: Final = re.compile(rb"\s*<(?:!doctype html|html[ >]|\?xml )", re.IGNORECASE)
_PROBE_LINES: Final = 20


def suffix_of(name: str) -> str:
    """Return a file's lowercase suffix, ignoring any compression suffix."""
    return posixpath.splitext(compression.plain_name(name))[1].lower()


def by_name(name: str) -> str:
    """Return the format that a file's suffix indicates, or an empty string."""
    return _FORMAT_OF_SUFFIX.get(suffix_of(name), "")


def by_content(head: bytes) -> str:
    """Return the format that a file's first bytes, possibly compressed, indicate, or an empty string."""
    head = unpacked_head(head)
    return _by_magic(head) or ("jsonl" if _has_objects(head) else "")


def problem_of(head: bytes, format: str) -> str:
    """Return why a file with these first decompressed bytes cannot have ``format``, or an empty string if it can."""
    for magic, reason in _UNREADABLE:
        if magic.match(head):
            return reason
    detected = _by_magic(head)
    if detected and detected != format and (detected, format) != ("tokens", "npy"):
        return f"its contents are of the format {detected}, and the dataset is read as {format} (see --format)"
    if format != "text" and _WEB_PAGE.match(head):
        return "it is HTML or XML, as a download that went wrong leaves it"
    if format == "csv" and _has_objects(head):
        return "its contents are of the format jsonl, and the dataset is read as csv (see --format)"
    return ""


def is_metadata(name: str) -> bool:
    return compression.plain_name(posixpath.basename(name)) in METADATA


def may_name_files(head: bytes, encoding: str | None) -> bool:
    """Return whether a table may have a ``file_name`` column, judging by its first stored bytes."""
    head = unpacked_head(head)
    text = encodings.as_utf8(head, encodings.of_head(head, encoding) or encodings.UTF8)
    return FILE_NAME.encode() in text or bool(problem_of(head, "text"))


def _by_magic(head: bytes) -> str:
    return next((name for name, magic in _MAGIC.items() if magic.match(head)), "")


def unpacked_head(head: bytes) -> bytes:
    """Return a file's first bytes, decompressed if necessary."""
    codec = compression.codec_of(head)
    if not codec:
        return head
    plain = b""
    try:
        for piece in compression.unpacked(codec, io.BytesIO(head).read):
            plain += piece[: lines.HEAD_BYTES]
            if len(plain) >= lines.HEAD_BYTES:
                break
    except compression.Damaged:
        pass  # the head is truncated by design, and the output so far is enough
    return plain


def _has_objects(head: bytes) -> bool:
    """Return whether most of a file's first lines are JSON objects."""
    text = encodings.as_utf8(head, encodings.of_head(head) or encodings.UTF8)
    top = [line for line in lines.split(text) if line.strip(lines.BLANK)][:_PROBE_LINES]
    if len(head) >= lines.HEAD_BYTES and len(top) < _PROBE_LINES:
        if len(top) == 1:
            return top[0].startswith(b'{"')
        top = top[:-1]
    return 2 * sum(map(_is_object, top)) > len(top)


def _is_object(line: bytes) -> bool:
    try:
        return type(jsonl.parsed(line.decode(errors="replace").encode())) is dict
    except UNDECODABLE:
        return False
