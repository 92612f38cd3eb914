"""Change detection and copying for single values, without holding the script's tensors or containers.

Values are compared in full in each step, within a fixed time budget. A more expensive value is compared once it has
accumulated enough budget, at the start of an epoch, and after a recovery. Cheap indicators, such as a change of length,
trigger the comparison earlier.

The budget does not hold for a thorough scan, as before a memory snapshot. Those become rarer when they cost more.
"""

from __future__ import annotations

import marshal
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

from blake3 import blake3
from torch import Tensor

from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.decoding import decode
from distroml.runtime.training.state.values.variables.encoding import (
    MARSHALLED_BYTES_PER_US,
    Encoded,
    Refer,
    encode,
    encode_empty,
    marshalled,
)
from distroml.runtime.training.state.values.variables.kinds import SCALARS, info_of

BUDGET_US = 2000
"""The time budget per step for comparing the values that cost more than ``CHEAP_US`` each."""
CHEAP_US = 60
MAX_STEP_US = 100_000
"""The cost per step above which a value is tracked only by thorough scans.

Tensors are exempt, because a memory snapshot of them would cost as much.
"""
MAX_READ_US = 5_000_000
"""The cost of a single read above which a container is read only by thorough scans, and only once it is seen to change."""
BLOCK_US, MAX_BLOCK_ITEMS = 100, 256
MAX_OUTDATED_FACTOR = 4
"""The ratio of log size to container size at which a container's log is compacted."""
SAMPLED_ELEMENTS = 64

TOO_LARGE = "is too large to be compared and sent in each step"


@dataclass
class Scan:
    """The settings and time budget that all readers share during one scan."""

    refer: Refer
    homes: dict[int, Any]
    kept_bytes: float = math.inf
    """The size limit for copying a value. For a larger value, only the digest is stored."""
    is_thorough: bool = False
    begins_epoch: bool = False
    allowance_us: tuple[float, float] = (math.inf, 0)
    """The cost threshold and the budget share per step, as returned by ``allowance``."""
    costs_us: list[float] = field(default_factory=list)


def allowance(costs_us: Sequence[float]) -> tuple[float, float]:
    """Divide the per-step time budget among comparisons with the given costs.

    Return the cost at or above which a comparison is deferred, and the credit that each deferred one earns per step.
    """
    left = float(BUDGET_US)
    for cost in (ordered := sorted(costs_us)):
        if cost > left:
            index = ordered.index(cost)
            return cost, max(BUDGET_US - sum(ordered[:index]), BUDGET_US / 4) / (
                len(ordered) - index
            )
        left -= cost
    return math.inf, 0


class Reader:
    """The base class for tracking one variable's value from step to step."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.digest, self.obstacle = b"", ""
        self.log: ByteLog | None = None
        """The copy of the value, if one is kept."""
        self.references: dict[int, Any] = {}
        self.is_verified = True
        """Whether the last ``read`` has compared all of the value."""
        self.is_late = False
        """Whether the last ``read`` has found a change that may have been made in an earlier step."""
        self._cost_us = self._credit_us = 0.0
        self._has_just_changed = self._changes_unseen = False

    def read(self, value: Any, scan: Scan) -> bool:
        """Bring digest and copy up to date, and return whether they have changed."""
        raise NotImplementedError

    def is_unchanged(self, value: object) -> bool:
        """Return True if a cheap comparison proves that the value is the last one read."""
        return False

    def _is_due(self, scan: Scan) -> bool:
        if self._cost_us <= CHEAP_US or self._has_just_changed or self._changes_unseen:
            return True
        scan.costs_us.append(self._cost_us)
        limit_us, share_us = scan.allowance_us
        self._credit_us += share_us
        return scan.is_thorough or self._cost_us < limit_us or self._credit_us >= self._cost_us

    def _compared(self, scan: Scan, *, has_changed: bool, had_sign: bool) -> None:
        self.is_late = has_changed and not had_sign and not self.is_verified
        self._changes_unseen |= self.is_late and not (scan.begins_epoch or scan.is_thorough)
        self._has_just_changed, self.is_verified, self._credit_us = has_changed, True, 0

    def _give_up(self) -> None:
        self.digest, self.obstacle, self.log = b"unknown", TOO_LARGE, None
        self.is_verified, self.references = False, {}

    def _refer(self, value: object, scan: Scan) -> Refer:
        return lambda part: None if part is value else scan.refer(part)


class WholeReader(Reader):
    """A reader that copies the whole value whenever it has changed."""

    _signs: object = None
    _builtin: bytes | None = None

    def is_unchanged(self, value: object) -> bool:
        return self._builtin is not None and self._builtin == _marshalled_or_none(value)

    def read(self, value: Any, scan: Scan) -> bool:
        self.is_late = False
        if self.is_unchanged(value):
            return False
        signs, is_tensor = _signs_of(value), issubclass(type(value), Tensor)
        had_sign, self._signs = signs is None or signs != self._signs, signs
        is_still_large = native.is_dense(value) == native.is_large_array(value)
        if self.obstacle == TOO_LARGE and is_still_large and not scan.is_thorough:
            return False
        if not (had_sign or self._is_due(scan) or (scan.begins_epoch and not is_tensor)):
            self.is_verified = False
            return False
        encoded = encode(value, self._refer(value, scan))
        digest, is_first = encoded.digest(), not self.digest
        has_changed, was_restless = digest != self.digest, self._has_just_changed
        self._compared(scan, has_changed=has_changed and not is_first, had_sign=had_sign)
        self._cost_us, self.references = encoded.cost_us, encoded.references
        is_flat_set = type(value) is set and SCALARS.issuperset(map(type, value))
        self._builtin = _marshalled_or_none(value) if encoded.is_builtin or is_flat_set else None
        if not has_changed:
            return False
        is_slow = signs is not None and not is_tensor and self._cost_us > MAX_STEP_US
        is_too_dear = is_slow or (self.log and self.log.is_refused)
        if (was_restless or self._changes_unseen) and is_too_dear and not scan.is_thorough:
            self._give_up()
            return True
        self.digest, self.obstacle, self.log = digest, obstacle_of(encoded), None
        if not self.obstacle and encoded.size_bytes <= scan.kept_bytes:
            self.log = ByteLog(self.name)
            self.log.extend([encoded.data, *map(bytearray, encoded.buffers)], digest)
        return True


@dataclass(slots=True)
class _Block:
    """The digest and cost of a run of consecutive items of a container."""

    start: int
    end: int
    digest: bytes
    is_builtin: bool
    cost_us: float
    size_bytes: int
    references: dict[int, Any]
    obstacle: str


class ItemsReader(Reader):
    """A reader that copies only the new and changed items of a container. ``decode_items`` reads its log."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._blocks: list[_Block] = []
        self._empty = Encoded()
        self._length = self._size_bytes = 0
        self._signs: object = None
        self._first_items: int | None = None
        """The identity of the items, if there were too many to read before training."""
        self._set: set[Any] = set()
        self._order: list[Any] = []
        """The elements of a set, in the order in which they were found."""

    def read(self, value: Any, scan: Scan) -> bool:
        self.is_late, before, length = False, self.digest, members.length_of(value)
        is_given_up = self.obstacle == TOO_LARGE
        if is_given_up and 2 * length > self._length and not self._is_needed(value, scan):
            return False
        refer = self._refer(value, scan)
        empty = encode_empty(value, refer)
        if is_given_up or empty.data != self._empty.data or 2 * length <= self._length:
            self._empty, self._changes_unseen = empty, False
            self._rewrite(value, scan)
        else:
            self._update(value, length, scan)
        self._signs = self._signs_at(value, self._length)
        return self.digest != before

    def _is_needed(self, value: Any, scan: Scan) -> bool:
        """Return whether to read a container that was given up. One that still has its first items is taken for a dataset."""
        return scan.is_thorough and self._first_items != _ids_of(self._items(value, 0))

    def _update(self, value: Any, length: int, scan: Scan) -> None:
        was_restless, is_refused = self._has_just_changed, self.log and self.log.is_refused
        outdated = self._outdated(value, length, scan)
        if not outdated and length == self._length:
            return
        work_us = (
            self._cost_us
            if self._changes_unseen or (was_restless and self._has_just_changed)
            else 0
        )
        holds_tensors = self._size_bytes > self._length * native.LARGE_ARRAY_BYTES
        is_too_dear = is_refused or (work_us > MAX_STEP_US and not holds_tensors)
        if is_too_dear and not scan.is_thorough:
            self._give_up()
            return
        limit = MAX_OUTDATED_FACTOR * self._size_bytes + native.LARGE_ARRAY_BYTES
        is_mostly_new = 2 * len(outdated) > len(self._blocks)
        needs_copy = scan.kept_bytes > 0 and not self.obstacle
        if is_mostly_new or (self.log.size_bytes > limit if self.log else needs_copy):
            self._rewrite(value, scan)
            return
        log, refer = self.log or ByteLog(self.name, [self.digest]), self._refer(value, scan)
        for index, items in outdated.items():
            self._replace(index, self._write(log, self._blocks[index].start, items, refer))
        if length < self._length:
            self._blocks = [block for block in self._blocks if block.start < block.end]
            log.append(marshalled((length, None, [])))
        elif length > self._length:
            self._append(value, length, log, refer)
        self._length, self.digest = length, log.digest
        if self.obstacle:
            self.log = None

    def _outdated(self, value: Any, length: int, scan: Scan) -> dict[int, list[Any]]:
        """Return the present items of each block that has changed, by the block's index."""
        refer, last = self._refer(value, scan), self._blocks[-1]
        moved = {
            address for address, path in self.references.items() if scan.homes.get(address) != path
        }
        had_sign = length < self._length or self._signs != self._signs_at(value, self._length)
        had_sign |= not moved <= last.references.keys()
        if not (had_sign or self._is_due(scan) or scan.begins_epoch):
            tail = self._items(value, last.start)[: last.end - last.start]
            had_sign = (bool(moved) or last.cost_us <= BUDGET_US) and not _matches(
                last, tail, refer
            )
            if not had_sign or length > self._length:
                self.is_verified = False
                self._forget(moved)
                return {len(self._blocks) - 1: tail} if had_sign else {}
        items = self._items(value, 0)
        outdated = {
            index: items[block.start : block.end]
            for index, block in enumerate(self._blocks)
            if not _matches(block, items[block.start : block.end], refer)
            or (self._cost_us < BUDGET_US and _has_new_alias(block, items, scan))
        }
        only_grew = length > self._length and outdated.keys() == {len(self._blocks) - 1}
        self._compared(scan, has_changed=bool(outdated) and not only_grew, had_sign=had_sign)
        self._forget(moved)
        return outdated

    def _forget(self, moved: set[int]) -> None:
        if moved:
            self.references = {
                key: path for key, path in self.references.items() if key not in moved
            }

    def _rewrite(self, value: Any, scan: Scan) -> None:
        self._blocks, self._cost_us, self._size_bytes, self.references = [], 0, 0, {}
        self._set, self._order, self.obstacle = set(), [], obstacle_of(self._empty)
        items, log, spent_us = self._items(value, 0), ByteLog(self.name), 0.0
        log.append(marshalled((0, self._empty.data, self._empty.buffers)))
        self._length, self.is_verified, self._first_items = len(items), True, None
        for block in self._written(log, 0, items, self._refer(value, scan)):
            if log.size_bytes > scan.kept_bytes:
                log.parts.clear()
            spent_us += block.cost_us
            if spent_us > MAX_READ_US and not scan.is_thorough:
                self._first_items = _ids_of(items) if scan.kept_bytes < math.inf else None
                self._give_up()
                return
        self.digest, self.log = log.digest, log if log.parts and not self.obstacle else None

    def _append(self, value: Any, length: int, log: ByteLog, refer: Refer) -> None:
        last = self._blocks[-1]
        items = self._items(value, last.start)[: length - last.start]
        added = list(self._written(log, last.end, items[last.end - last.start :], refer))
        # Few large blocks are compared faster than many small ones.
        if (
            len(items) <= MAX_BLOCK_ITEMS
            and sum(block.cost_us for block in (last, *added)) <= BLOCK_US
        ):
            for _ in added:
                self._count(self._blocks.pop(), -1)
            self._replace(-1, _block(last.start, items, encode(items, refer)))

    def _written(
        self, log: ByteLog, start: int, items: list[Any], refer: Refer
    ) -> Iterator[_Block]:
        """Add blocks for ``items``, each of which takes about ``BLOCK_US`` to compare."""
        at, count = 0, 1
        while at < len(items):
            block = self._write(log, start + at, items[at : at + count], refer)
            self._blocks.append(block)
            self._count(block, 1)
            yield block
            at += count
            count = max(1, min(MAX_BLOCK_ITEMS, int(count * BLOCK_US / block.cost_us)))

    def _write(self, log: ByteLog, start: int, items: list[Any], refer: Refer) -> _Block:
        encoded = encode(items, refer)
        part = marshalled((start, encoded.data, encoded.buffers))
        log.append(bytearray(part) if encoded.buffers else part)
        return _block(start, items, encoded)

    def _replace(self, index: int, block: _Block) -> None:
        self._count(self._blocks[index], -1)
        self._blocks[index] = block
        self._count(block, 1)

    def _count(self, block: _Block, sign: int) -> None:
        self._cost_us += sign * block.cost_us
        self._size_bytes += sign * block.size_bytes
        if sign > 0:
            self.references.update(block.references)
            self.obstacle = self.obstacle or block.obstacle

    def _items(self, value: Any, start: int) -> list[Any]:
        """Return the items from ``start`` on, without passing over the earlier ones."""
        base = info_of(type(value)).base
        if base in (list, tuple):
            return list(base.__getitem__(value, slice(start, None)))
        if base in (set, frozenset):
            if not start or len(self._set) != base.__len__(value):
                self._order_elements(base.copy(value) if not start else value, base)
            return self._order[start:]
        if not start:
            return members.items_of(value)
        backwards = (
            reversed(base.items(value)) if base in members.MAPPINGS else base.__reversed__(value)
        )
        return list(islice(backwards, max(0, base.__len__(value) - start)))[::-1]

    def _order_elements(self, value: Any, base: Any) -> None:
        new = base.difference(value, self._set)
        if len(self._set) + len(new) != base.__len__(value):
            self._set = set(base.intersection(value, self._set))
            self._order = [element for element in self._order if element in self._set]
        self._set |= new
        self._order += sorted(
            new, key=lambda element: _marshalled_or_none(element) or encode(element).data
        )

    def _signs_at(self, value: Any, length: int) -> object:
        """Return a cheap fingerprint that detects shifts and shuffles of a container's first ``length`` items.

        It consists of the ids of the container and of the last few of those items.
        """
        start = max(0, length - SAMPLED_ELEMENTS)
        items = self._items(value, start)[: length - start]
        if info_of(type(value)).base in members.MAPPINGS:
            items = [key for key, _ in items]
        return id(value), [*map(id, items)]


def decode_items(parts: Sequence[bytes], find: Callable[[Any], object]) -> Any:
    """Rebuild a container from the log of an ``ItemsReader``."""
    (_, *empty), *records = map(marshal.loads, parts)
    items: list[Any] = []
    for start, data, buffers in records:
        if data is None:
            del items[start:]
        else:
            block = decode(data, buffers, lambda key: _found_or_outdated(find, key))
            items[start : start + len(block)] = block
    container = decode(empty[0], empty[1], find)
    if info_of(type(container)).base in (tuple, frozenset):
        return members.immutable(type(container), items)
    members.set_items(container, items)
    return container


def obstacle_of(encoded: Encoded) -> str:
    """Return the reason why an encoded value cannot be copied, or an empty string."""
    return encoded.obstacle and f"holds an object that cannot be copied ({encoded.obstacle})"


def _found_or_outdated(find: Callable[[Any], object], key: Any) -> object:
    """Resolve a reference, or return None if its variable no longer exists.

    Items that a later record overwrites may have such references. Variables that do exist are checked separately.
    """
    try:
        return find(key)
    except LookupError:
        return None


def _block(start: int, items: list[Any], encoded: Encoded) -> _Block:
    digest, cost_us = encoded.digest(), encoded.cost_us
    if encoded.is_builtin:
        data = marshalled(items)
        digest, cost_us = blake3(data).digest(), 2 + len(data) / MARSHALLED_BYTES_PER_US
    paths = {address: key for address, key in encoded.references.items() if type(key) is tuple}
    return _Block(
        start,
        start + len(items),
        digest,
        encoded.is_builtin,
        cost_us,
        encoded.size_bytes,
        paths,
        obstacle_of(encoded),
    )


def _matches(block: _Block, items: list[Any], refer: Refer) -> bool:
    if block.is_builtin:
        return blake3(_marshalled_or_none(items) or b"").digest() == block.digest
    encoded = encode(items, refer)
    return encoded.digest() == block.digest and block.references.keys() <= encoded.references.keys()


def _has_new_alias(block: _Block, items: list[Any], scan: Scan) -> bool:
    """Return whether a variable has come to refer to one of the items, which their marshalled bytes do not show."""
    if not block.is_builtin or type(items[block.start]) not in (list, dict):
        return False
    return not scan.homes.keys().isdisjoint(map(id, items[block.start : block.end]))


def _ids_of(items: list[Any]) -> int:
    """Return a hash of which objects a container holds. The pairs of a mapping are made anew for each read."""
    parts = chain.from_iterable(item if type(item) is tuple else (item,) for item in items)
    return hash(tuple(map(id, parts)))


def _marshalled_or_none(value: object) -> bytes | None:
    try:
        return (
            marshalled(value)
            if type(value) in SCALARS or type(value) in (list, tuple, dict, set)
            else None
        )
    except (ValueError, BufferError):
        return None


def _signs_of(value: Any) -> object:
    """Return a cheap fingerprint that reveals most changes of a large array or table; None for other values."""
    info = info_of(type(value))
    if info.kind == "table":
        return id(value), value.shape if "shape" in info.defines and not info.is_users else None
    if not native.is_large_array(value):
        return None
    is_tensor = isinstance(value, Tensor)
    signs = id(value), value.shape, is_tensor and (value.data_ptr(), native.writes_to(value))
    if native.is_mapped(value):
        return signs
    per_axis = math.ceil(
        SAMPLED_ELEMENTS ** (1 / max(1, sum(length > 1 for length in value.shape)))
    )
    slices = tuple(slice(None, None, 1 + length // per_axis) for length in value.shape)
    if is_tensor:
        return signs, bytes(native.memory_of(value.detach()[slices]))
    return signs, value[slices].tobytes()
