"""Attaching a ``Batches`` tracker to a loader without replacing the loader object."""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any, cast

from torch.utils.data import DataLoader, IterableDataset

from distroml.model.layout.obstacles import Obstacle, Unsupported
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.loaders.batches import Batches
from distroml.runtime.script.inside.state.loaders.indexed import IndexedBatches, Sampler
from distroml.runtime.script.inside.state.loaders.streams import StreamBatches
from distroml.runtime.training.torch_compat import INDEX_SAMPLER, MAKE_ITERATOR

_IMMUTABLE_TYPE = 1 << 8
"""The flag of a class whose methods cannot be replaced."""
_tracked: weakref.WeakValueDictionary[int, Batches] = weakref.WeakValueDictionary()
"""The tracker of each loader, keyed by ``id`` because the loader's class may define equality."""
begins_pass: Callable[[Any], Iterator[Any] | None] | None = None
"""The function that ``intercept`` has set."""
_tracks_kept_iterators = False


def intercept(begin: Callable[[Any], Iterator[Any] | None]) -> None:
    """Make ``iter(loader)`` return ``begin(loader)`` unless that is None, for all classes of ``DataLoader``."""
    global begins_pass
    begins_pass, kinds = begin, [DataLoader]
    for kind in kinds:
        _patch_iter(kind)
        kinds += kind.__subclasses__()
    _patch_later_classes()


def intercept_kept_iterators() -> None:
    """Track the iterator inside each loader that ``keeps_iterator``, and not the passes that it serves from that."""
    global _tracks_kept_iterators
    _tracks_kept_iterators = True
    _patch_maker()


def keeps_iterator(loader: object) -> bool:
    """Return whether a loader's tracker is to follow one endless iterator of torch's, which can skip by index."""
    if not (_tracks_kept_iterators and issubclass(type(loader), DataLoader)):
        return False
    if (batches := _batches_of(loader)) is not None:
        return isinstance(batches, IndexedBatches) and has_own_iter(loader)
    if begins_pass is None:  # a framework tracks its loaders' passes
        return False
    attributes, maker = vars(loader), getattr(type(loader), MAKE_ITERATOR)
    sampler = attributes.get("batch_sampler")
    sampler = attributes.get("sampler") if sampler is None else sampler
    is_indexed = not isinstance(attributes.get("dataset"), IterableDataset)
    is_torchs = maker is getattr(DataLoader, MAKE_ITERATOR) and not attributes.get(
        "persistent_workers"
    )
    return is_indexed and is_torchs and has_own_iter(loader) and not hasattr(sampler, "__len__")


def stop_intercepting() -> None:
    """Leave ``iter(loader)`` to the trackers that a front attaches by itself."""
    global begins_pass
    begins_pass = None


def why_not_trackable(loader: object) -> Obstacle | None:
    """Return why a replacement process could not resume an epoch of this loader, or None if it can."""
    inner = unwrapped(loader)
    loader_type = type(inner)
    has_attributes = loader_type.__dictoffset__ and loader_type.__weakrefoffset__
    if loader_type.__flags__ & _IMMUTABLE_TYPE or not (
        has_attributes and hasattr(loader_type, "__iter__")
    ):
        return Unsupported.LOADER_TYPE(type=loader_type.__name__)
    if vars(inner).get("num_workers") and not vars(inner).get("in_order", True):
        return Unsupported.LOADER_OUT_OF_ORDER()
    return None


def track(loader: Any, name: str, ahead: int = 0) -> Batches:
    """Return the position tracker of a loader, or of the one inside Accelerate's wrapper, creating it if needed.

    Tracking lasts as long as the caller references the tracker. ``name`` labels the loader in messages, and ``ahead``
    is the most batches that the framework prefetches.
    """
    inner = unwrapped(loader)
    if (batches := _batches_of(inner)) is None:
        is_stream = has_own_iter(inner) or isinstance(inner.dataset, IterableDataset)
        _patch_sampler()
        if keeps_iterator(inner):
            batches = IndexedBatches(inner, name, _patch_maker())
        else:
            tracker_type = StreamBatches if is_stream else IndexedBatches
            batches = tracker_type(inner, name, _patch_iter(cast(Any, type(inner))))
        _tracked[id(inner)] = batches
    batches.name, batches.ahead = name, max(ahead, batches.ahead)
    batches.prefetched = max(ahead, batches.prefetched)
    return batches


def of_training() -> list[Batches]:
    """Return the trackers of the loaders that the script trains on."""
    return [batches for batches in list(_tracked.values()) if batches.name == "training"]


def rewind_all() -> None:
    """Make each tracked loader as it was before its first pass."""
    for batches in list(_tracked.values()):
        batches.rewind()


def unwrapped(loader: Any) -> Any:
    """Return the loader within Accelerate's wrapper, or the loader itself."""
    return getattr(loader, "__dict__", {}).get("base_dataloader", loader)


def has_own_iter(loader: object) -> bool:
    """Return whether a loader uses an iterator other than that of torch's ``DataLoader``."""
    loader_type = type(loader)
    return not issubclass(loader_type, DataLoader) or any(
        inspect.unwrap(getattr(loader_type, name)) is not inspect.unwrap(getattr(DataLoader, name))
        for name in ("__iter__", MAKE_ITERATOR)
    )


def _batches_of(loader: object) -> Batches | None:
    batches = _tracked.get(id(loader))
    return batches if batches is not None and batches.loader() is loader else None


@functools.cache
def _patch_iter(kind: Any) -> Callable[[Any], Iterator[Any]]:
    """Patch ``__iter__`` of the loader class ``kind`` to go through trackers, and return the original method."""
    own = kind.__iter__

    def iterate(plain: Callable[[Any], Iterator[Any]], loader: object) -> Iterator[Any]:
        # A subclass comes here through super(), and has been intercepted already.
        if type(loader) is not kind or keeps_iterator(loader):
            return plain(loader)
        if begins_pass is not None and (iterator := begins_pass(loader)) is not None:
            return iterator
        batches = _batches_of(loader)
        return plain(loader) if batches is None else batches.iterate()

    MEMORY.steer(kind, "__iter__", iterate)
    return own


@functools.cache
def _patch_maker() -> Callable[[Any], Iterator[Any]]:
    """Patch the method that makes torch's iterator to go through trackers, and return the original."""
    own: Callable[[Any], Iterator[Any]] = getattr(DataLoader, MAKE_ITERATOR)

    def make(plain: Callable[[Any], Iterator[Any]], loader: object) -> Iterator[Any]:
        iterator = begins_pass(loader) if begins_pass and keeps_iterator(loader) else None
        return plain(loader) if iterator is None else iterator

    MEMORY.steer(DataLoader, MAKE_ITERATOR, make)
    return own


@functools.cache
def _patch_later_classes() -> None:
    def note(check: Callable[[Any], None], loader: Any) -> None:
        if begins_pass is not None:
            _patch_iter(cast(Any, type(loader)))
        check(loader)

    # Every loader's constructor ends with this call.
    MEMORY.steer(DataLoader, "check_worker_number_rationality", note)


@functools.cache
def _patch_sampler() -> None:
    plain = vars(DataLoader)[INDEX_SAMPLER].fget

    def index_sampler(loader: DataLoader[Any]) -> Any:
        batches = _batches_of(loader)
        if isinstance(batches, IndexedBatches) and batches.is_opening:
            return Sampler(batches, plain(loader))
        return plain(loader)

    MEMORY.replace(DataLoader, INDEX_SAMPLER, property(index_sampler))
