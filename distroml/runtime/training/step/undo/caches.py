"""Keeps a layer's cached buffers consistent with the attributes that describe them, such as a length.

A cache carries over from one micro-batch to the next, as in plain PyTorch. Each logical shard and each repeat of a step
begins with the cache from the start of the step. No tensor is copied for that, since layers replace what they rebuild.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from torch import Tensor

from distroml.runtime.training.state.changes.place import Place, form_of
from distroml.runtime.training.state.changes.shared import Shared
from distroml.runtime.training.torch_compat import version_of


class _Part:
    """A reference to the value that one buffer or attribute of a cache had at the start of the step."""

    def __init__(self, place: Place, *, has_copy: bool) -> None:
        self.place, self._has_copy = place, has_copy
        self._value = place.binding
        self._first_mark = self._mark()

    @property
    def is_intact(self) -> bool:
        """Whether a rollback can restore the value. That is never assumed of a list, a dict or the like."""
        return self._mark() == self._first_mark

    def restore(self) -> None:
        self.place.bind(self._value)

    def _mark(self) -> object:
        value = self._value
        if isinstance(value, Tensor):
            counts_writes = not (self._has_copy or value.is_inference())
            return form_of(value), version_of(value) if counts_writes else 0
        is_mutable = not isinstance(value, Hashable)
        return object() if is_mutable else None


class CacheSnapshot:
    """References to the layers' caches at the start of a step.

    Args:
        caches: the parts of each cache.
        copied: the values whose elements the caller restores from its own copies.
    """

    def __init__(
        self, caches: Sequence[Sequence[Place]] = (), copied: Sequence[Shared] = ()
    ) -> None:
        with_copy = {entry.place for entry in copied if not entry.is_reshaped} if caches else ()
        self._caches = [
            [_Part(place, has_copy=place in with_copy) for place in cache] for cache in caches
        ]

    def restore(self) -> set[Place]:
        """Restore each cache as a whole, except those with a part that may have been modified in place.

        Returns:
            All parts of the caches that were not restored. The caller must not restore any of them either.
        """
        unrestored: set[Place] = set()
        for cache in self._caches:
            if all(part.is_intact for part in cache):
                for part in cache:
                    part.restore()
            else:
                unrestored.update(part.place for part in cache)
        return unrestored
