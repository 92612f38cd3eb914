"""Rendezvous keys of present generations: the address of each rank of a run, whichever node it is
on.

Ranks publish keys to their agent, agents carry them in their reports, and every agent hands its own ranks all that
it knows. Level-triggered like all reports: a key that was lost or came too early comes again with the next one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice

from distroml.runtime.control.protocol import address_key

MAX_KEYS = 4 * 1024
"""Keys kept of one generation; Gloo publishes one per rank."""
MAX_PART_BYTES = 1024 * 1024
"""Keys that are handed to a worker in one frame, unless one alone is larger. Both their number and
their length grow with the ranks: those of 1,024 ranks take 8 MiB."""

RunGeneration = tuple[str, int]
_GENERATION = re.compile(r"g([1-9][0-9]{0,17})/")


def generation_of(key: str) -> int | None:
    """The generation that a key belongs to; None if it is not a rendezvous key."""
    found = _GENERATION.match(key)
    return int(found[1]) if found else None


def have_joined(keys: Mapping[str, bytes], generation: int, ranks: Iterable[int]) -> bool:
    """Whether each of these ranks has published its address (see ``communication.rendezvous``)."""
    return all(address_key(generation, rank) in keys for rank in ranks)


def new_keys(keys: Mapping[str, bytes], known: Collection[str]) -> dict[str, bytes]:
    """Those that are not among a generation's known keys, as far as it has room for them."""
    new = (item for item in keys.items() if item[0] not in known)
    return dict(islice(new, MAX_KEYS - len(known)))


def in_parts(keys: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """The keys, as many at a time as go into one frame."""
    part: dict[str, bytes] = {}
    size_bytes = 0
    for key, value in keys.items():
        added_bytes = len(key) + len(value)
        if part and size_bytes + added_bytes > MAX_PART_BYTES:
            yield part
            part, size_bytes = {}, 0
        part[key] = value
        size_bytes += added_bytes
    if part:
        yield part


class KeyExchange:
    """All keys known on this node."""

    def __init__(self) -> None:
        self._known: dict[RunGeneration, dict[str, bytes]] = {}

    def learn(self, run_id: str, generation: int, keys: Mapping[str, bytes]) -> dict[str, bytes]:
        """Take keys; returns those that are new and kept."""
        known = self._known.setdefault((run_id, generation), {})
        kept = new_keys(keys, known)
        known.update(kept)
        return kept

    def known(self, run_id: str, generation: int) -> Mapping[str, bytes]:
        """All keys of a generation."""
        return self._known.get((run_id, generation), {})

    def forget(self, present: Mapping[str, int]) -> None:
        """Drop the keys of past generations. Those of generations that this node has yet to learn of stay.

        Args:
            present: generation number of each run that has not ended.
        """
        self._known = {
            (run_id, generation): keys
            for (run_id, generation), keys in self._known.items()
            if generation >= present.get(run_id, generation + 1)
        }

    def __len__(self) -> int:
        return len(self._known)
