"""The order of samples as a pure function of (dataset digest, seed, epoch), with O(1) seek.

Each epoch is a keyed pseudo-random permutation of ``range(samples)``: a balanced Feistel network over the
smallest even-bit domain that holds all samples, with cycle walking back into range (Black and Rogaway,
"Ciphers with Arbitrary Finite Domains", CT-RSA 2002). Nothing is stored and nothing is shuffled, so a worker
that starts in the middle of epoch 9 computes only the positions it needs, and any two workers agree without
talking. Batch k of an epoch is positions ``k * batch_size`` and up; step k consumes exactly batch k.

This module is the reference. ``training.batches.sample_order`` computes the same numbers many at a time.
"""

from __future__ import annotations

import hashlib

from msgspec import Struct

from distroml.model.reports import DataCursor

ROUNDS = 8
MASK_64 = (1 << 64) - 1
MULTIPLIER_1 = 0xBF58476D1CE4E5B9
MULTIPLIER_2 = 0x94D049BB133111EB


def round_keys(dataset_digest: str, seed: int, epoch: int) -> tuple[int, ...]:
    """Derive the ``ROUNDS`` 64-bit round keys of one epoch's permutation."""
    key = hashlib.sha512(f"distroml-order/1\n{dataset_digest}\n{seed}\n{epoch}".encode()).digest()
    return tuple(int.from_bytes(key[8 * i : 8 * i + 8], "big") for i in range(ROUNDS))


def half_bits(samples: int) -> int:
    """Return the smallest width of a Feistel half whose domain holds ``samples`` values."""
    return max(1, ((samples - 1).bit_length() + 1) // 2)


def mix(value: int) -> int:
    """Scramble a value with a 64-bit finalizer (Steele, Lea and Flood, "Fast Splittable PRNGs", OOPSLA 2014)."""
    value = ((value ^ (value >> 30)) * MULTIPLIER_1) & MASK_64
    value = ((value ^ (value >> 27)) * MULTIPLIER_2) & MASK_64
    return value ^ (value >> 31)


def sample_at(position: int, samples: int, keys: tuple[int, ...]) -> int:
    """Return the sample at ``position`` in the epoch whose permutation has the round keys ``keys``.

    Raises:
        IndexError: ``position`` is not in ``range(samples)``.
    """
    if not 0 <= position < samples:
        raise IndexError(f"position {position} is not in an epoch of {samples} samples")
    bits = half_bits(samples)
    mask = (1 << bits) - 1
    value = position
    while True:
        left, right = value >> bits, value & mask
        for key in keys:
            left, right = right, left ^ (mix(right ^ key) & mask)
        value = (left << bits) | right
        if value < samples:
            return value


def rank_slice(count: int, rank: int, world_size: int, least: int = 1) -> tuple[int, int]:
    """Return the start and end of ``rank``'s contiguous share of ``count`` items. The first ranks get any extras.

    Over all ranks the shares follow each other without gap or overlap. Those that are not empty differ by at most one.

    Args:
        least: minimum size of a non-empty share, if there are that many items; the last ranks may
            then get none.
    """
    holders = max(1, min(world_size, count // least))
    if rank >= holders:
        return count, count
    share, extra = divmod(count, holders)
    begin = rank * share + min(rank, extra)
    return begin, begin + share + (rank < extra)


class Schedule(Struct, frozen=True):
    """Maps each 0-based step to the epoch and positions that it consumes, for an unlimited number of epochs."""

    samples: int
    """The number of samples in the dataset."""
    batch_size: int
    """The global batch size. The last batch of an epoch holds the remainder."""
    drop_last: bool = False
    """Whether to drop an epoch's last batch if it is incomplete."""
    least: int = 1
    """Minimum number of samples that the model needs at a time.

    A rank's non-empty share is smaller only if the whole batch is. Without ``drop_last``, a smaller remainder at the
    end of an epoch is merged into the previous batch.
    """

    @property
    def batches_per_epoch(self) -> int:
        full, left = divmod(self.samples, self.batch_size)
        if self.drop_last or left == 0 or (full and left < self.least):
            return full
        return full + 1

    def cursor(self, step: int) -> DataCursor:
        """Return the epoch and batch that ``step`` reads, which is the cursor after ``step`` completed steps."""
        epoch, batch = divmod(step, self.batches_per_epoch)
        return DataCursor(epoch=epoch, batch=batch)

    def span(self, cursor: DataCursor) -> tuple[int, int]:
        """Return the start and end positions of the batch at ``cursor`` within its epoch."""
        begin = cursor.batch * self.batch_size
        if cursor.batch == self.batches_per_epoch - 1 and not self.drop_last:
            return begin, self.samples
        return begin, begin + self.batch_size

    def rank_span(self, cursor: DataCursor, rank: int, world_size: int) -> tuple[int, int]:
        """Return the start and end positions of ``rank``'s share, possibly empty, of the batch at ``cursor``."""
        begin, end = self.span(cursor)
        first, last = rank_slice(end - begin, rank, world_size, self.least)
        return begin + first, begin + last
