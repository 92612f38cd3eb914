"""The exchange of rendezvous keys, through which ranks learn each other's addresses.

Ranks publish keys to their agent, agents carry them in their reports, and each agent forwards all known keys to its
ranks. Reports are level-triggered, so a key that was lost or came too early arrives again with the next report.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice

from distroml.runtime.control.protocol import address_key
from distroml.spec import MAX_SCRIPT_RANKS

MAX_KEYS = 2 * MAX_SCRIPT_RANKS
"""The most keys stored per generation. Gloo publishes one per rank, and so does the worker of a script."""
MAX_PART_BYTES = 1024 * 1024
"""The size limit of the keys sent to a worker in one frame. A larger key is sent alone.

Both the number and the size of keys grow with the world size, to 8 MiB for 1,024 ranks.
"""

RunGeneration = tuple[str, int]
_GENERATION = re.compile(r"g([1-9][0-9]{0,17})/")


def generation_of(key: str) -> int | None:
    """Return the generation that a key belongs to, or None if it is not a rendezvous key."""
    match = _GENERATION.match(key)
    return int(match[1]) if match else None


def have_joined(keys: Mapping[str, bytes], generation: int, ranks: Iterable[int]) -> bool:
    """Return whether all of ``ranks`` have published their addresses (``communication.rendezvous``)."""
    return all(address_key(generation, rank) in keys for rank in ranks)


def new_keys(keys: Mapping[str, bytes], known: Collection[str]) -> dict[str, bytes]:
    """Return the entries of ``keys`` that are not in ``known``, up to a total of ``MAX_KEYS``."""
    new = (item for item in keys.items() if item[0] not in known)
    return dict(islice(new, MAX_KEYS - len(known)))


def in_parts(keys: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """Split ``keys`` into batches that each fit into one frame."""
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
    """The rendezvous keys known on this node, by run and generation."""

    def __init__(self) -> None:
        self._known: dict[RunGeneration, dict[str, bytes]] = {}

    def learn(self, run_id: str, generation: int, keys: Mapping[str, bytes]) -> dict[str, bytes]:
        """Store a generation's keys, and return those that were newly added."""
        known = self._known.setdefault((run_id, generation), {})
        if known.keys() >= keys.keys():  # as in each report of a script's rank
            return {}
        added = new_keys(keys, known)
        known.update(added)
        return added

    def known(self, run_id: str, generation: int) -> Mapping[str, bytes]:
        """Return all stored keys of a generation."""
        return self._known.get((run_id, generation), {})

    def counts(self) -> tuple[tuple[str, int, int], ...]:
        """Return the number of keys of each generation, as (run id, generation, number)."""
        return tuple((*generation, len(keys)) for generation, keys in self._known.items())

    def forget(self, current_generations: Mapping[str, int]) -> None:
        """Drop the keys of past generations and finished runs, but not those of future generations.

        The argument maps each unfinished run's id to its current generation number.
        """
        self._known = {
            (run_id, generation): keys
            for (run_id, generation), keys in self._known.items()
            if generation >= current_generations.get(run_id, generation + 1)
        }

    def __len__(self) -> int:
        return len(self._known)
