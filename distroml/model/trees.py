"""Content-addressed directory trees, used for uploaded code and for the files that scripts write.

The contents of a file are a **blob**, named by their BLAKE3 hash. An encoded tree is a blob too, whose name identifies
the tree.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterable, Iterator

import msgspec
from blake3 import blake3
from msgspec import Struct

from distroml.common.decoders import JsonDecoder
from distroml.errors import UNDECODABLE, InvalidTree

FORMAT = 1
MAX_ENTRIES = 100_000
MAX_TREE_BYTES = 32 * 1024**2
"""Size limit of an encoded tree."""
MAX_CODE_BYTES = 512 * 1024**2
"""Limit on the total size of shipped code."""
MAX_PATH_BYTES = 3072
"""The maximum length of a path. Linux allows 4096 bytes, including the directory into which the tree is unpacked."""
MAX_PART_BYTES = 255
SET_ASIDE = ".set-aside"
"""The directory, among a job's files, that holds the files displaced by restarts."""
NAME_PATTERN = r"^[0-9a-f]{64}\Z"

_NAME = re.compile(NAME_PATTERN)
_NO_PARTS = frozenset({"", ".", ".."})
_SHOWN_CHARACTERS = 200


class Entry(
    Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True, kw_only=True
):
    """One file, symlink or directory of a tree. A nonempty directory needs an entry only to record its modification
    time.
    """

    path: str
    """The relative path, separated by ``/``."""
    blob: str = ""
    """Name of a file's contents; empty for links and directories."""
    size_bytes: int = 0
    executable: bool = False
    link: str = ""
    """Where a symbolic link points."""
    modified_ns: int = 0
    """The modification time, recorded because scripts use it to pick their newest file. It is 0 in uploaded code."""

    @property
    def is_directory(self) -> bool:
        return not (self.blob or self.link)


class Tree(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """A content-addressed listing of a directory, with entries sorted by path."""

    format: int = FORMAT
    entries: tuple[Entry, ...] = ()

    @property
    def size_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self.entries)

    @property
    def blobs(self) -> dict[str, int]:
        """The size of each distinct blob, by name. Files with identical contents share a blob."""
        return {entry.blob: entry.size_bytes for entry in self.entries if entry.blob}

    def without(self, paths: Collection[str]) -> Tree:
        """Return the tree less the entries at these paths."""
        remaining = (entry for entry in self.entries if entry.path not in paths)
        return Tree(entries=tuple(remaining)) if paths else self


_decoder = JsonDecoder(Tree)


def tree_of(entries: Iterable[Entry]) -> Tree:
    """Build a tree from entries in any order. Equal sets of entries give equal trees."""
    return Tree(entries=tuple(sorted(entries, key=lambda entry: entry.path)))


def encode(tree: Tree) -> bytes:
    return msgspec.json.encode(tree)


def decode(data: bytes) -> Tree:
    """Deserialize a tree and validate it with ``check``."""
    try:
        tree = _decoder.decode(data)
    except UNDECODABLE as error:
        raise InvalidTree(f"This is not a list of files: {error}.") from None
    return check(tree)


def name_of(data: bytes) -> str:
    """Return the name of the blob with these contents, its BLAKE3 hash."""
    return blake3(data).hexdigest()


def is_name(text: str) -> bool:
    return _NAME.match(text) is not None


def is_within(path: str, directory: str) -> bool:
    """Return whether ``path`` equals ``directory`` or lies below it."""
    return f"{path}/".startswith(f"{directory}/")


def parents_of(path: str) -> Iterator[str]:
    """Yield the parent directories of ``path``, innermost first."""
    while path := path.rpartition("/")[0]:
        yield path


def blob_header(name: str, size_bytes: int) -> bytes:
    """Return the header that precedes a blob's contents in an upload."""
    return f"{name} {size_bytes}\n".encode()


def check(tree: Tree) -> Tree:
    """Check that ``tree`` can be unpacked into an empty directory without writing outside it, and return it.

    Raises:
        InvalidTree: names the first entry that is wrong.
    """
    if tree.format != FORMAT:
        raise InvalidTree(
            f"The list of files has format {tree.format}, and this version reads {FORMAT}; upgrade DistroML.",
            field="format",
        )
    if len(tree.entries) > MAX_ENTRIES:
        raise InvalidTree(
            f"There are {len(tree.entries):,} files, and the limit is {MAX_ENTRIES:,}; leave some out.",
            field="entries",
        )
    sizes, previous = tree.blobs, ""
    leaves = {entry.path for entry in tree.entries if entry.blob or entry.link}
    for number, entry in enumerate(tree.entries):
        if problem := (
            path_problem(entry.path)
            or _contents_problem(entry, sizes)
            or _place_problem(entry.path, previous, leaves)
        ):
            raise _refused(number, entry, problem)
        previous = entry.path
    return tree


def check_code(tree: Tree) -> Tree:
    """Check that ``tree`` is within the size limit for code and has no symlink to the outside, and return it.

    Raises:
        InvalidTree: it is too large, or a link leads out of it.
    """
    if tree.size_bytes > MAX_CODE_BYTES:
        raise InvalidTree(
            f"The code has {tree.size_bytes:,} bytes, and the limit is {MAX_CODE_BYTES // 1024**2} MiB; name data and "
            "results in .distromlignore.",
            field="entries",
        )
    for number, entry in enumerate(tree.entries):
        if entry.link and leads_outside(entry):
            raise _refused(number, entry, "is a link out of the code; send what it points to")
    return tree


def leads_outside(link: Entry) -> bool:
    """Return whether a symlink's target lies outside its tree, judging only by the target's text."""
    target = posixpath.normpath(posixpath.join(posixpath.dirname(link.path), link.link))
    return target.partition("/")[0] in ("", "..")


def path_problem(path: str) -> str:
    """Return why ``path`` is not a valid entry path, as a phrase to follow the path in a message, or "" if it is valid."""
    try:
        encoded = path.encode()
    except UnicodeEncodeError:
        return "has a name that is not UTF-8; rename it"
    if "\0" in path or not _NO_PARTS.isdisjoint(path.split("/")):
        return "is not a plain relative path such as 'src/train.py'"
    if len(encoded) > MAX_PATH_BYTES or max(map(len, encoded.split(b"/"))) > MAX_PART_BYTES:
        return f"is longer than {MAX_PATH_BYTES} bytes, or a part of it than {MAX_PART_BYTES}; shorten it"
    return ""


def _contents_problem(entry: Entry, sizes: dict[str, int]) -> str:
    if entry.blob and entry.link:
        return "is both a file and a link"
    if entry.blob and not is_name(entry.blob):
        return "needs the BLAKE3 of its contents as blob, in 64 lower-case hexadecimal digits"
    if not 0 <= entry.size_bytes < 2**62 or entry.size_bytes != sizes.get(entry.blob, 0):
        return "has a size that its contents cannot have"
    if "\0" in entry.link or len(entry.link) > MAX_PATH_BYTES:
        return "is a link to something that is no path"
    if not -(2**63) <= entry.modified_ns < 2**63:
        return "has a time that no file can have"
    return ""


def _place_problem(path: str, previous: str, leaves: set[str]) -> str:
    if path <= previous:
        return "is listed twice" if path == previous else "is out of order; sort entries by path"
    while path := path.rpartition("/")[0]:
        if path in leaves:
            return f"is below {path[:_SHOWN_CHARACTERS]!r}, which is not a directory"
    return ""


def _refused(number: int, entry: Entry, problem: str) -> InvalidTree:
    return InvalidTree(f"{entry.path[:_SHOWN_CHARACTERS]!r} {problem}.", field=f"entries[{number}]")
