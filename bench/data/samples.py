"""The synthetic samples that all loaders read, and writers for each file format."""

from __future__ import annotations

import io
import json
import random
import tarfile
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

WORDS_PER_TEXT, WORD_CHARACTERS = 113, 8
TEXT_CHARACTERS = WORDS_PER_TEXT * (WORD_CHARACTERS + 1) - 1
VOCABULARY = 4096
GROUP = 256
"""The number of consecutive samples that count as related, like those of one document or class."""
ROW_GROUP = 1024
"""Rows of Parquet that are read together: about a MiB."""

Sample = dict[str, Any]


class Corpus(NamedTuple):
    """A synthetic dataset whose samples have an ``id`` counted from 0 and a ``text`` of about 1 KB."""

    files: int
    samples_per_file: int

    @property
    def samples(self) -> int:
        return self.files * self.samples_per_file

    def __str__(self) -> str:
        return f"{self.samples:,} samples of 1 KB in {self.files} files"

    def of_file(self, file: int) -> Iterator[Sample]:
        """Generate the samples of one file deterministically."""
        rng, first = random.Random(file), file * self.samples_per_file
        words = [rng.randbytes(WORD_CHARACTERS // 2).hex() for _ in range(VOCABULARY)]
        for number in range(first, first + self.samples_per_file):
            yield {"id": number, "text": " ".join(rng.choices(words, k=WORDS_PER_TEXT))}


def groups_per_batch(batches: Sequence[Sequence[int]]) -> float:
    """Return the mean number of distinct groups in a batch. More groups mean a better shuffle."""
    return sum(len({number // GROUP for number in ids}) for ids in batches) / len(batches)


def write(corpus: Corpus, kind: str, directory: Path) -> None:
    """Write the corpus into a new directory, in one of the formats in ``KINDS``."""
    directory.mkdir(parents=True)
    for file in range(corpus.files):
        KINDS[kind](list(corpus.of_file(file)), directory / f"part-{file:05}.{kind}")


def _jsonl(samples: list[Sample], path: Path) -> None:
    path.write_text("".join(f"{json.dumps(sample)}\n" for sample in samples))


def _parquet(samples: list[Sample], path: Path) -> None:
    table = import_module("pyarrow").Table.from_pylist(samples)
    import_module("pyarrow.parquet").write_table(table, path, row_group_size=ROW_GROUP)


def _tar(samples: list[Sample], path: Path) -> None:
    with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as tar:
        for sample in samples:
            for suffix, value in (("cls", sample["id"]), ("txt", sample["text"])):
                member, data = tarfile.TarInfo(f"{sample['id']:08}.{suffix}"), str(value).encode()
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))


KINDS: dict[str, Callable[[list[Sample], Path], None]] = {
    "jsonl": _jsonl,
    "parquet": _parquet,
    "tar": _tar,
}
"""Writers of the common file formats. ``loaders.CONVERTERS`` has those of the baselines."""
