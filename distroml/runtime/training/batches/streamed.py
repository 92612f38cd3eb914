"""Batches of a stream: samples that can be iterated, and have neither length nor index."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from distroml.errors import DistroMLError
from distroml.model.reports import DataCursor
from distroml.runtime.datasets.order.epochs import EpochEnds
from distroml.runtime.datasets.order.mixing import STAND_IN_SAMPLES
from distroml.runtime.datasets.order.permutation import rank_slice
from distroml.runtime.training.batches.collated import Collate, join
from distroml.runtime.training.batches.data_generators import EpochGenerators, seeded
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks, is_indexed
from distroml.runtime.training.batches.parts import Cutting
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.state.values.user_generators import OwnGenerators


def is_stream(samples: Any) -> bool:
    """Return whether the result of ``build_dataset`` can only be iterated."""
    if is_indexed(samples) or not hasattr(samples, "__iter__"):
        return False
    return isinstance(samples, IterableDataset) or not hasattr(samples, "__len__")


class StreamedBatches(BatchSource):
    """Global batches of a stream, each split over the logical shards like those of an indexed dataset.

    Every rank reads the whole stream with the same seeds, and collates only its own shards. So a batch has the same
    samples on any number of workers, in stream order, and each sample counts once per epoch. An epoch ends with the
    stream. A rank that has lost its position rereads the epoch from the start. Expensive preprocessing therefore
    belongs in ``collate``, which sees only a shard's samples, or in ``build_dataloader``, which creates one stream per
    shard.

    Args:
        again: creates a new stream, if ``stream`` is an iterator that can be read only once.
        least_samples: the smallest batch that the model accepts (see ``min_batch``).
        parts: the maximum number of parts that each shard's batch is split into.
    """

    batches_per_epoch = None
    has_ids = False

    def __init__(
        self,
        stream: Iterable[Any],
        again: Callable[[], Iterable[Any]],
        collate: Collate,
        batch_size: int,
        seed: int,
        *,
        drop_last: bool = False,
        least_samples: int = 1,
        parts: int = 1,
    ) -> None:
        self._cutting = Cutting(parts, least_samples)
        self.digest = f"stream/{type(stream).__module__}.{type(stream).__qualname__}"
        self._stream: Any = stream
        self._again, self._collate = again, collate
        self._batch_size, self._seed = batch_size, seed
        self._drops, self._least = drop_last, least_samples
        self._spent = False
        self._own = OwnGenerators(stream=stream)
        self._others = EpochGenerators(stream, self._own)
        self._iterator: Iterator[Any] = iter(())
        self._read: list[Any] = []
        """Samples that were read ahead of the current batch."""
        self._step = -1
        self._batch: list[Any] = []
        """The samples of ``_step``, cached because an interrupted step requests them again."""
        self._has_more = True
        self._ends = EpochEnds()

    def cursor(self, step: int) -> DataCursor:
        return self._ends.cursor(step)

    def values(self) -> dict[str, Any]:
        return self._ends.values()

    def recall(self, values: Mapping[str, Any]) -> None:
        self._ends = EpochEnds.of(values)

    def at(self, step: int, ranks: Ranks) -> list[LocalBatch]:
        cursor = self.cursor(step)
        self._go_to(step, cursor)
        self._check_agreement(cursor, ranks)
        if not self._has_more:
            self._ends = self._ends.add(step + 1)
        return [self._shard(cursor, step, shard, ranks.shards.count) for shard in ranks.shards.mine]

    def _shard(self, cursor: DataCursor, step: int, shard: int, shards: int) -> LocalBatch:
        begin, end = rank_slice(len(self._batch), shard, shards, self._least)
        samples = self._batch[begin:end] or self._batch[:STAND_IN_SAMPLES]
        with seeded(self._seed, "samples", step, shard):
            batch = self._cutting.joined(partial(join, collate=self._collate), samples)
        return LocalBatch(
            batch=batch,
            samples=end - begin,
            batch_samples=len(self._batch),
            epoch=cursor.epoch,
            ends_epoch=not self._has_more,
        )

    def _check_agreement(self, cursor: DataCursor, ranks: Ranks) -> None:
        """Check that the stream is as long for all ranks; else some would wait for the others forever."""
        rows = ranks.all_gather([float(len(self._batch)), float(self._has_more)])
        other = [rank for rank, row in enumerate(rows) if row != rows[0]]
        if other:
            raise DistroMLError(
                f"The stream of ranks {other} ends at a different point than rank 0's, at batch {cursor.batch} of epoch "
                f"{cursor.epoch}: build_dataset must give all ranks the same samples in the same order. The runtime "
                "distributes them; a stream that depends on the rank belongs in build_dataloader."
            )
        if not self._batch and cursor.batch:
            raise DistroMLError(
                f"The stream ends before batch {cursor.batch} of epoch {cursor.epoch}, where the run continues. With "
                "init_from, keep the data and hyperparameters.batch_size, or start a new stage with init_from.weights_only."
            )
        if not self._batch:
            raise DistroMLError(
                f"The stream that build_dataset returned yields no {'full batch' if self._drops else 'sample'} in epoch "
                f"{cursor.epoch}. It is iterated once per epoch and must restart from the beginning each time."
            )

    # --- reading -----------------------------------------------------------------------------------------------

    def _go_to(self, step: int, cursor: DataCursor) -> None:
        """Load the samples of ``step``, rereading the epoch from its start if the stream is
        elsewhere."""
        if step == self._step:
            return
        if cursor.batch == 0 or step != self._step + 1:
            self._begin(cursor.epoch)
            for skipped in range(step - cursor.batch, step):
                self._next(skipped)
        self._next(step)
        self._step = step

    def _begin(self, epoch: int) -> None:
        self._step = -1  # invalid until the requested step has been read
        if self._spent:
            self._stream = self._again()
        self._others.begin(epoch)
        with self._others.reading():
            if callable(set_epoch := getattr(self._stream, "set_epoch", None)):
                set_epoch(epoch)  # Hugging Face streams shuffle by epoch
            self._own = OwnGenerators(stream=self._stream)
            self._seed_for("epoch", epoch)
            self._iterator = iter(self._stream)
        self._spent = self._iterator is self._stream
        self._read = []

    def _next(self, step: int) -> None:
        """Read the samples of ``step``, and enough more to know whether another batch follows."""
        size = self._batch_size
        wanted = size + (size if self._drops else self._least)
        with self._others.reading():
            self._seed_for("stream", step)
            self._read += islice(self._iterator, wanted - len(self._read))
        self._has_more = len(self._read) == wanted
        if self._has_more:
            self._batch, self._read = self._read[:size], self._read[size:]
            return
        # What is left is too little for a batch of its own.
        if self._drops:
            self._batch = self._read[:size] if len(self._read) >= size else []
        else:
            self._batch = self._read
        self._read = []

    def _seed_for(self, word: str, number: int) -> None:
        seed_all(self._seed, word, number)
        self._own.seed(repr((self._seed, word, number)).encode())
