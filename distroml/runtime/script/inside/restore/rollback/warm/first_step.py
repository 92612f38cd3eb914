"""Compares the collectives that the ranks make in their first step after a warm recovery.

A process whose hidden state makes it skip or add one would hang the others, or mix up their results.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

import msgspec
import torch.distributed as c10d

from distroml.common.decoders import decode_json
from distroml.runtime.script.inside.groups.detachable.link import link, store_of_generation
from distroml.runtime.training.communication.threads import inside_torch

LOOK_S: Final = 5.0
"""The interval at which a step that has not ended yet is compared."""
MAX_CALLS: Final = 20_000
_END: Final = "the end of the step"
_STORE_TIMEOUT: Final = timedelta(seconds=60)

Calls = dict[str, list[str]]
"""The summaries of a rank's collectives, by group."""


def difference(own: Sequence[str], other: Sequence[str]) -> str:
    """Describe the first call in which two ranks differ as far as both have come, or return an empty string."""
    pairs = ((mine, theirs) for mine, theirs in zip(own, other, strict=False) if mine != theirs)
    return next(
        (f"one rank has come to {min(pair)}, and another to {max(pair)}" for pair in pairs), ""
    )


def merged(found: Sequence[tuple[Calls, str]]) -> tuple[Calls, str]:
    """Combine the calls of several ranks, each with the first difference that is known among them."""
    calls: Calls = {}
    differences = [known for _, known in found]
    for group, own in itertools.chain.from_iterable(rank.items() for rank, _ in found):
        differences.append(difference(own, calls.setdefault(group, own)))
    return calls, next(filter(None, differences), "")


class FirstStep:
    """Notes this rank's collectives from now on.

    Args:
        differs: is called from another thread with the difference, if the ranks would wait for each other for ever.
    """

    def __init__(self, differs: Callable[[str], object]) -> None:
        self._calls: Calls = {name: [] for name in link.names}
        self._differs, self._is_over = differs, threading.Event()
        link.on_call = self._note
        threading.Thread(target=self._watch, name="distroml-first-step", daemon=True).start()

    def end(self, agree: Callable[..., tuple[Calls, str]]) -> str:
        """Compare the whole step with all other ranks, and return the first difference, or an empty string."""
        link.on_call = None
        for calls in self._calls.values():
            calls.append(_END)
        try:
            return agree((self._calls, ""), merged)[1]
        finally:
            self.close()

    def close(self) -> None:
        link.on_call = None
        self._is_over.set()

    def _note(self, group: str, summary: str) -> None:
        if len(calls := self._calls.setdefault(group, [])) < MAX_CALLS:
            calls.append(summary)

    def _watch(self) -> None:
        store, compared = None, None
        while not self._is_over.wait(LOOK_S):
            now = {group: calls.copy() for group, calls in self._calls.copy().items()}
            # Only a rank that stands still needs to know, and a busy job spares its store.
            if now == compared:
                with inside_torch(), suppress(c10d.DistError):
                    store = store or store_of_generation(_STORE_TIMEOUT)
                    _compare(store, now, self._differs)
            compared = now


def _compare(
    store: c10d.Store, own: Mapping[str, list[str]], differs: Callable[[str], object]
) -> None:
    """Compare with the longest lists in the store, and leave this rank's there if they are longer."""
    for group, calls in own.items():
        key, data = f"distroml/first step/{group}", msgspec.json.encode(calls).decode()
        longest = decode_json(store.compare_set(key, "", data), type=list[str])
        if found := difference(calls, longest):
            differs(found)
        if len(calls) > len(longest):
            store.set(key, data)
