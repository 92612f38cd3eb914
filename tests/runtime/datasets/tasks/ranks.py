"""Ranks of dataset jobs in this process, each with a directory of its own as on separate nodes."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

from distroml.model.datasets.dataset import DatasetVersion
from distroml.model.datasets.task_jobs import RESULTS, Order
from distroml.runtime.datasets.index import Index
from distroml.runtime.datasets.registry.results import Outcome, outcome_from
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.rank import Rank

WORDS = ("[UNK]", "</s>", *(f"w{number}" for number in range(50)))
END = WORDS.index("</s>")


class Killed(BaseException):
    """In place of SIGKILL: nothing of the product catches it."""


class Watched(LocalStore):
    """Calls ``before`` with the name of each file that is read or written."""

    def __init__(self, directory: Path, before: Callable[[str], object]) -> None:
        super().__init__(directory)
        self._before = before

    def list(self) -> Iterator[Listed]:
        self._before("")
        return super().list()

    def read(self, name: str, offset: int, length: int) -> Range:
        self._before(name)
        return super().read(name, offset, length)

    def write(self, name: str, data: bytes) -> None:
        self._before(name)
        super().write(name, data)


def run(order: Order, nodes: list[Path], work: Callable[[Rank], None]) -> Outcome:
    """One rank in each of these working directories."""
    for number, node in enumerate(nodes):
        node.mkdir(exist_ok=True)
        work(Rank(number, len(nodes), node / RESULTS))
    return outcome_from(order, left_in(nodes))


def left_in(nodes: list[Path]) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for node in nodes for path in (node / RESULTS).iterdir()}


def version_of(index: Index, url: str) -> DatasetVersion:
    return DatasetVersion(
        project="default",
        name="wiki",
        version=1,
        url=url,
        format=index.summary.format,
        digest=index.digest,
        index="",
        extent=index.extent,
    )


def document(number: int) -> list[int]:
    """The tokens of a document."""
    return [2 + (number * 7 + place) % 50 for place in range(3 + number % 11)]


def write_documents(directory: Path, count: int, files: int) -> Path:
    directory.mkdir()
    for file in range(files):
        numbers = range(count * file // files, count * (file + 1) // files)
        samples = ({"n": n, "text": " ".join(WORDS[one] for one in document(n))} for n in numbers)
        lines = (f"{json.dumps(sample)}\n" for sample in samples)
        (directory / f"{file:03}.jsonl").write_text("".join(lines))
    return directory


def write_tokenizer(path: Path, words: tuple[str, ...] = WORDS) -> Path:
    """With the truncation and padding that a file has after it was used for fine-tuning."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    vocabulary = {word: number for number, word in enumerate(words)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.enable_truncation(4)
    tokenizer.enable_padding(length=4)
    path.parent.mkdir(exist_ok=True)
    tokenizer.save(str(path))
    return path
