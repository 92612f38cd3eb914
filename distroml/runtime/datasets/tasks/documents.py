"""Packs whole documents into samples and records their boundaries, so that attention need not cross them."""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from distroml.model.datasets import task_jobs as tasks
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import Preparation
from distroml.runtime.datasets.formats import packed, samples
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.index import PREPARED
from distroml.runtime.datasets.indexing.planning import Plan
from distroml.runtime.datasets.schema.fields import field_of
from distroml.runtime.datasets.schema.value_types import ValueType, list_of
from distroml.runtime.datasets.stores.interface import DataStore
from distroml.runtime.datasets.tasks import packing
from distroml.runtime.datasets.tasks.packing import Packer, Unfit, batches

WINDOW_TOKENS = 2**23
"""The number of tokens that are buffered and bin-packed together."""

Document = NDArray[np.int32]
"""A document's token ids, inverted (``~id``) where they are excluded from the loss.

Buffered documents are stored as bytes, which stays cheap for millions of short ones.
"""


@dataclass(frozen=True)
class Source:
    """The texts to tokenize for the source sample with the id ``number``."""

    number: int
    texts: Sequence[str]

    def __len__(self) -> int:
        return sum(map(len, self.texts))


def best_fit(lengths: Sequence[int], room: int) -> list[list[int]]:
    """Pack items into bins of size ``room`` by best-fit decreasing, and return the item indices in each bin."""
    bins: list[list[int]] = []
    with_room: defaultdict[int, list[list[int]]] = defaultdict(list)
    rooms: list[int] = []
    for item in sorted(range(len(lengths)), key=lambda index: -lengths[index]):
        at = bisect_left(rooms, lengths[item])
        if at == len(rooms):
            left, chosen = room, list[int]()
            bins.append(chosen)
        else:
            left, chosen = rooms[at], with_room[rooms[at]].pop()
            if not with_room[left]:
                del rooms[at]
        chosen.append(item)
        left -= lengths[item]
        if not with_room[left]:
            insort(rooms, left)
        with_room[left].append(chosen)
    # A job shuffles only a few chunks at a time, so the bins must not stay sorted by document length.
    return sorted(bins)


class DocumentPacker(Packer):
    """The base class of packers that tokenize documents and bin-pack them into fixed-length samples."""

    suffix = ".samples"
    parsing = Parsing()

    def __init__(self, tokenizer: Any, how: Preparation, padding: int) -> None:
        self.beside = {}
        self._tokenizer, self._padding = tokenizer, padding
        self._context = how.context or tasks.DEFAULT_CONTEXT
        self._too_long = how.too_long or ("refuse" if how.chat else "split")
        self._vocabulary = max(tokenizer.get_vocab().values()) + 1
        self._dtype = packing.dtype_for(self._vocabulary)

    @abstractmethod
    def documents(self, source: Any, encodings: Sequence[Any]) -> list[Document]:
        """Build the documents of ``source``, a result of ``taken``, from one encoding per text. May raise ``Unfit``."""

    def files(self, taken: Iterable[Source], tally: Counter[str]) -> Iterator[bytes]:
        windows = batches(self._pieces(taken, tally), 4 * WINDOW_TOKENS)
        records = (
            self._record([window[index] for index in indices], tally)
            for window in windows
            for indices in best_fit([len(piece) // 4 for piece in window], self._context)
        )
        return (b"".join([samples.MAGIC, *batch]) for batch in batches(records, packing.FILE_BYTES))

    def planned(self, store: DataStore) -> Plan:
        row, text = list_of(ValueType("int64")), f"int64[{self._context}]"
        fields = [field_of(name, row, text=text) for name in packed.FIELDS]
        settings = {
            packed.SETTING: self._dtype.str,
            "context": self._context,
            "vocabulary": self._vocabulary,
            samples.FIELDS: msgspec.to_builtins(fields),
        }
        return Plan(format=PREPARED, files=list(store.list()), settings=settings)

    def _pieces(self, taken: Iterable[Source], tally: Counter[str]) -> Iterator[bytes]:
        for batch in batches(taken, packing.BATCH_CHARACTERS):
            texts = [text for source in batch for text in source.texts]
            encodings = iter(packing.tokenized(self._tokenizer, texts))
            for source in batch:
                try:
                    documents = self.documents(source, [next(encodings) for _ in source.texts])
                    pieces = [
                        piece for document in documents for piece in self._fitted(document, tally)
                    ]
                except Unfit as error:
                    raise Unfit(str(error), source.number) from None
                tally[tasks.EMPTY] += not documents
                tally[tasks.REWRITTEN] += len(documents) > 1
                yield from (piece.tobytes() for piece in pieces)

    def _fitted(self, document: Document, tally: Counter[str]) -> list[Document]:
        context = self._context
        if not _has_loss_tokens(document):
            tally[tasks.EMPTY] += 1
            return []
        pieces = [document]
        if len(document) > context:
            if self._too_long == "refuse":
                raise Unfit(
                    f"has {len(document):,} tokens, and the context is {context:,}. Give a larger --context, or choose what "
                    "happens to such samples: --too-long drop or --too-long truncate"
                )
            tally[tasks.TOO_LONG] += 1
            end = {"drop": 0, "truncate": context, "split": len(document)}[self._too_long]
            pieces = [document[at : at + context] for at in range(0, end, context)]
            pieces = list(filter(_has_loss_tokens, pieces))
            if self._too_long == "truncate":
                tally[tasks.CUT_OFF] += len(document) - context
                tally[tasks.CUT_EMPTY] += not pieces
        tally[tasks.DOCUMENTS] += bool(pieces)
        return pieces

    def _record(self, pieces: list[bytes], tally: Counter[str]) -> bytes:
        lengths = [len(piece) // 4 for piece in pieces]
        used = sum(lengths)
        row = np.full(self._context, ~self._padding, np.int32)
        row[:used] = np.frombuffer(b"".join(pieces), np.int32)
        ids, learned = np.where(row < 0, ~row, row).astype(self._dtype), row >= 0
        learned[np.cumsum(lengths) - lengths] = False  # never predict across documents
        tally[tasks.TOKENS] += used
        tally[tasks.LEARNED] += int(learned.sum())
        tally[tasks.PADDING] += self._context - used
        # Padding counts as one document, since variable-length attention kernels are slow with many short ones.
        lengths += [self._context - used] * (used < self._context)
        return samples.framed(packed.encoded(ids, learned, lengths))


def _has_loss_tokens(document: Document) -> bool:
    """Return whether any token after a document's first counts toward the loss."""
    return bool((document[1:] >= 0).any())


class TextPacker(DocumentPacker):
    """Packs plain texts as documents, each followed by the end token and with no tokens masked.

    Raises:
        InvalidDataset: the tokenizer cannot be loaded, or has no such end token.
    """

    def __init__(self, path: Path, how: Preparation) -> None:
        tokenizer = packing.load_tokenizer(path)
        self._end = packing.end_token(tokenizer.get_vocab(), how.eos)
        self._field = how.field or "text"
        super().__init__(tokenizer, how, self._end)

    def taken(self, sample: Sample, number: int) -> Source:
        return Source(number, [packing.text_of(sample, self._field)])

    def documents(self, source: Source, encodings: Sequence[Any]) -> list[Document]:
        return [np.array([*encoding.ids, self._end], np.int32) for encoding in encodings]
