"""A node's copies of the files that ``torch.compile`` has built for a job, and the list of those that each rank uses.

An **entry** of a list is a fingerprint and a path in torch's cache folder. Ranks mostly build the same, so a node needs
only one copy for each entry, whichever rank built it. A copy's file name has its size and its checksum.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

FOLDER, FILES = "compiled", "files"
"""The folder within the node's ``handover``, and the one within that for the copies."""
HEADERS = "precompiled_headers"
GRAPHS = ("fxgraph", "aotautograd")
TRACES = "dynamo"
"""The folder of ``TORCH_CACHING_PRECOMPILE``. A trace may contain its rank as a constant, so no other rank takes it."""
KERNELS, GROUP = "triton", "__grp__"
"""What stands for Triton's cache folder in a list, and the prefix of the file that names all others of a kernel."""
CARRIED = re.compile(
    rf"({'|'.join(GRAPHS)})(/\w+){{2,3}}|\w\w/\w[\w.]*\.(so|best_config)|{HEADERS}/\w+\.h\.gch"
    rf"|{TRACES}/\w+/entry|{KERNELS}/[\w-]+/\w[\w.-]*",
    re.ASCII,
)
"""The paths in the caches that are worth carrying. Torch writes its sources again by itself."""
MAX_ENTRIES = 10_000
"""The limit on a rank's list."""
CHUNK_BYTES = 1024 * 1024
_COPY = re.compile(r"([0-9a-f]{32})-([0-9]{1,12})-[0-9a-f]{64}")


def key_of(entry: str) -> str:
    return hashlib.sha256(entry.encode()).hexdigest()[:32]


def by_key(names: Iterable[str]) -> dict[str, str]:
    """Return the file names that are those of copies, by the key of their entry."""
    return {match[1]: match[0] for match in map(_COPY.fullmatch, names) if match}


def size_of(name: str) -> int:
    return int(name.split("-")[1])


def entries_in(text: bytes) -> list[str]:
    """Return the well-formed entries of a list."""
    lines = text.decode(errors="replace").split("\n")[:-1][:MAX_ENTRIES]
    return [line for line in lines if CARRIED.fullmatch(line.partition(" ")[2])]


def copy(read: Callable[[int], bytes | None], key: str, target: str) -> str:
    """Write all that ``read`` returns to ``target``, and return the name that a copy with these contents has."""
    checksum, size = hashlib.sha256(), 0
    with open(target, "wb") as file:
        while chunk := read(CHUNK_BYTES):
            checksum.update(chunk)
            size += file.write(chunk)
    return f"{key}-{size}-{checksum.hexdigest()}"


class Copies:
    """The copies and lists in a node's ``handover`` folder."""

    def __init__(self, handover: str) -> None:
        self.folder = os.path.join(handover, FOLDER)
        self.files = os.path.join(self.folder, FILES)

    def list_of(self, rank: int) -> str:
        return os.path.join(self.folder, str(rank))

    def entries(self, rank: int) -> list[str]:
        with contextlib.suppress(FileNotFoundError), open(self.list_of(rank), "rb") as file:
            return entries_in(file.read())
        return []

    def held(self) -> dict[str, str]:
        """Return the file names of the copies, by the key of their entry."""
        with contextlib.suppress(FileNotFoundError):
            return by_key(os.listdir(self.files))
        return {}
