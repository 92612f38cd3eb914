"""A shared store in memory, which counts each host's calls."""

from __future__ import annotations

from collections import Counter, defaultdict

from distroml.runtime.checkpoint.kept.format import PACKS
from distroml.runtime.storage.stores.interface import MissingFile, Stored

CALL_S, PACK_S = 0.001, 0.1
"""The durations of a call and of writing a pack. A host's calls follow each other, although four overlap in the product."""


class Store:
    """The files, and the calls of whichever host is running. Those of the test itself are free.

    Args:
        reads_in_a_row: how many calls that change nothing may pass before other threads run. More are faster to simulate.
    """

    def __init__(self, clock, reads_in_a_row):
        self._clock, self._tree, self._reads_in_a_row = clock, {}, reads_in_a_row
        self.writes = defaultdict(list)
        """The times at which each path was written, or an attempt failed."""
        self.probes = 0

    def put_if_absent(self, path, parts):
        self._call("write", path)
        folder, name = self._written(path)
        if is_new := name not in folder:
            folder[name] = b"".join(parts)
        return Stored(len(folder[name]), "", is_new)

    def put_latest(self, path, data):
        self._call("write", path)
        folder, name = self._written(path)
        folder[name] = data

    def read(self, path, offset=0, length=None):
        self._call("read", path)
        return self._file(path)[offset : None if length is None else offset + length]

    def read_into(self, path, target, offset=0):
        data = self.read(path, offset, len(target))
        target[: len(data)] = data
        return len(data)

    def size(self, path):
        self._call("size", path)
        return len(self._file(path))

    def list(self, directory):
        counts = self._call("list", directory)
        paths = sorted(_paths_in(self._find(directory) or {}, directory))
        counts["entries"] += len(paths)
        return paths

    def delete(self, path):
        counts = self._call("delete", path)
        above, _, name = path.rpartition("/")
        if isinstance(found := (self._find(above) or {}).pop(name, None), dict):
            counts["entries"] += sum(1 for _ in _paths_in(found, path))

    def health(self):
        self._call("write", "probe")
        self.probes += 1

    def remove_orphans(self, directory, now, min_age_s):
        self.list(directory)

    def _call(self, kind, path):
        if (host := self._clock.task.host) is None:
            return Counter()
        host.on_call(kind, path)
        host.unpaid_calls += 1
        if kind in ("write", "delete") or host.unpaid_calls >= self._reads_in_a_row:
            calls_s, host.unpaid_calls = host.unpaid_calls * CALL_S, 0
            self._clock.sleep(calls_s + PACK_S * (kind == "write" and path.startswith(PACKS)))
        host.counts["calls"] += 1
        return host.counts

    def _written(self, path):
        self.writes[path].append(self._clock.now_s)
        *above, name = path.split("/")
        folder = self._tree
        for part in above:
            folder = folder.setdefault(part, {})
        return folder, name

    def _find(self, path):
        found = self._tree
        for part in path.split("/") if path else ():
            if (found := found.get(part)) is None:
                break
        return found

    def _file(self, path):
        if not isinstance(data := self._find(path), bytes):
            raise MissingFile(f"There is no file {path!r}.")
        return data


def _paths_in(folder, path):
    for name, inner in folder.items():
        if isinstance(inner, dict):
            yield from _paths_in(inner, f"{path}/{name}")
        else:
            yield f"{path}/{name}"
