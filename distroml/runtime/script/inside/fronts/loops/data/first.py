"""Where the data of ``distroml.steps(first, end, batches=loader)`` begins: where an unbroken run is at step ``first``."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader, SequentialSampler, Subset

from distroml.runtime.script.inside.state.capture.loaders import parts_of
from distroml.runtime.script.inside.state.inventory import discovery
from distroml.runtime.script.inside.state.inventory.batches import Start, is_indexed, length_of
from distroml.runtime.script.inside.state.loaders.tracking import unwrapped
from distroml.runtime.training.state.values.stateful import has_state_dict
from distroml.runtime.training.torch_compat import BATCHES_YIELDED, LOADER_ITERATOR

_LOADED_STATE = "next_iter_state"
"""The attribute in which TorchData's loader keeps a loaded state until its next pass."""
_POSITION = re.compile(
    "start|first|offset|skip|advance|consumed|resume|cursor|pos(ition)?(_|$)|seen|yielded|done|step$"
)
"""The words with which samplers and datasets name a position that the script has given them."""


def count_before(numbers: range, length: int | None, updates: Collection[int]) -> int:
    """Return how many steps precede a loop, given that scripts count from 0 or from 1.

    Args:
        length: the number of batches in an epoch.
        updates: the steps that the script's optimizers and schedulers have counted.
    """
    first = numbers.start
    if first == 0 or first in updates:
        return first
    is_whole_epochs = length and length > 2 and first % length == numbers.stop % length == 1
    return first - 1 if first == 1 or first - 1 in updates or is_whole_epochs else first


def start_of(
    loader: Any, numbers: range, done: int, scripts_epoch: int | None, *, is_in_loop: bool
) -> tuple[Start, str]:
    """Return where a loop's data begins after ``done`` steps, and a sentence about that for the log.

    Args:
        scripts_epoch: the epoch that the script has set, if any.
        is_in_loop: whether the loop is inside another one.
    """
    length = length_of(loader)
    if not done:
        return Start(), ""
    inner = (
        part for part in discovery.find({"": loader}, {}).values() if isinstance(part, DataLoader)
    )
    for candidate in (loader, *inner):
        if (moved := _moved_part(candidate, done)) is not None:
            name = type(moved[0]).__name__
            text = f"batches= goes on from the position of its {name}, which the script must restore itself"
            return Start(moved[1], may_be_empty=True), text
    if not length:
        if scripts_epoch:
            return Start(), "batches= has no length, so it begins the epoch that the script has set"
        text = f"batches= has no length, so its first {done} batches are read again"
        return Start(skipped=done), text
    epoch, skipped = divmod(done, length)
    is_short_epoch = (
        scripts_epoch not in (None, epoch)
        and done == (scripts_epoch or 0) * len(numbers)
        and done + len(numbers) != length
    )
    if is_in_loop and (len(numbers) == length or is_short_epoch):
        return Start(epoch), ""  # the script has one such loop for each epoch
    # Such a script has cut off the batches that are done.
    if len(numbers) == length and skipped and _is_in_order(loader):
        return (
            Start(),
            "batches= has one batch for each remaining step, so it begins with its first",
        )
    passes = epoch if is_indexed(loader) and _has_unused_generator(loader) else 0
    text = f"batches= goes on after {skipped} batches of its epoch, as after {done} steps"
    return Start(epoch, skipped, passes), text


def _moved_part(loader: Any, done: int) -> tuple[object, int] | None:
    """Return a part that the script may have moved forward already, with its epoch if that is known, and else 0."""
    inner, length = unwrapped(loader), length_of(loader)
    state = getattr(inner, "__dict__", {})
    is_torchdatas = _LOADED_STATE in state
    if is_torchdatas and (state[_LOADED_STATE] or _has_yielded(state.get(LOADER_ITERATOR))):
        return inner, done // length if length else 0
    for part in (loader, *parts_of(inner)):
        for offset in _offsets_of(part):
            if (epoch := _epoch_at(offset, inner, done, length)) is not None:
                return part, epoch
            # A count of tokens, for example. A range that begins late is more often a split of the data.
            if offset > 0 and offset % done == 0 and not isinstance(part, range | Subset):
                return part, 0
    for part in () if is_torchdatas else parts_of(inner):
        if has_state_dict(part) and not _is_unloaded_stream(part):
            return part, 0
    return None


def _is_in_order(loader: Any) -> bool:
    """Return whether this is a list of batches, or a ``DataLoader`` that does not shuffle."""
    sampler = getattr(loader, "sampler", loader)
    return isinstance(sampler, Sequence | SequentialSampler) or not getattr(
        sampler, "shuffle", True
    )


def _has_yielded(iterator: object) -> bool:
    """Return whether TorchData has made an iterator from a loaded state, as its ``state_dict`` does."""
    return bool(getattr(iterator, BATCHES_YIELDED, 0))


def _is_unloaded_stream(part: object) -> bool:
    """Return whether this is a stream of Hugging Face's ``datasets`` that has not been given a state."""
    return getattr(part, "__dict__", {}).get("_starting_state_dict", part) is None


def _offsets_of(part: Any) -> list[int]:
    """Return the numbers that may be a part's offset."""
    indices = part.indices if isinstance(part, Subset) else part
    if isinstance(indices, range):
        return [indices.start]
    named = getattr(part, "__dict__", {}).items()
    offsets = [value for name, value in named if type(value) is int and _POSITION.search(name)]
    if type(part).__module__.startswith("datasets."):  # ``skip`` wraps a stream's source
        source = vars(part).get("_ex_iterable")
        while source is not None:
            offsets += [source.n] if type(source).__name__.startswith("Skip") else []
            source = vars(source).get("ex_iterable")
    return offsets


def _epoch_at(offset: int, loader: Any, done: int, length: int | None) -> int | None:
    """Return the epoch in which ``offset`` is the position after ``done`` steps, or None if it cannot be.

    It may count batches, samples, or the samples of all ranks, and from the start of the epoch or of the run.
    """
    if offset <= 0 or not length:
        return 0 if offset > 0 else None
    parts = parts_of(loader)
    sizes = {1, *(getattr(part, "batch_size", None) or 1 for part in parts)}
    ranks = {1, *(getattr(part, "num_replicas", None) or 1 for part in parts)}
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        ranks.add(torch.distributed.get_world_size())
    units = (size * count for size in sizes for count in ranks)
    counts = (offset // unit for unit in units if offset % unit == 0)
    # The length may or may not include the batches before the offset.
    epochs = [
        done // whole
        for count in counts
        for whole in (length, length + count)
        if done % whole == count
    ]
    return min(epochs, default=None)


def _has_unused_generator(loader: DataLoader[Any]) -> bool:
    """Return whether the sampler shuffles with a generator of its own, which is as it was when it was seeded."""
    generators = (getattr(part, "generator", None) for part in parts_of(loader)[2:])
    return any(
        torch.equal(
            generator.get_state(),
            torch.Generator(generator.device).manual_seed(generator.initial_seed()).get_state(),
        )
        for generator in generators
        if isinstance(generator, torch.Generator)
    )
