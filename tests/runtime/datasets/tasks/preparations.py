"""Chats and whole documents, from a model's directory and a source to the samples of the new dataset."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer

from distroml.client.code.chat_settings import chat_settings
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import Preparation, preparing
from distroml.runtime.datasets.index import decode, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.tasks.preparing import prepare
from tests.runtime.datasets.tasks import ranks
from tests.runtime.datasets.tasks.chat_models import write_lines, write_model


class Preparer:
    def __init__(self, directory: Path) -> None:
        self.directory, self.model = directory, write_model(directory / "model")
        self.before_writing: Callable[[str], object] = lambda name: None
        self.notes: tuple[str, ...] = ()
        self._numbers = itertools.count()

    def node(self) -> Path:
        node = shutil.copytree(self.model, self.directory / f"node-{next(self._numbers)}")
        (node / "chat.json").write_bytes(chat_settings(self.model, None))
        return node

    def __call__(
        self,
        source: list[dict[str, Any]] | Path,
        nodes: list[Path] | None = None,
        to: str = "",
        **how: Any,
    ) -> Dataset:
        if isinstance(source, list):
            source = write_lines(self.directory / "source.jsonl", source)
        store = LocalStore(source)
        target = ranks.Watched(
            self.directory / (to or f"out-{next(self._numbers)}"), self.before_writing
        )
        usual = {
            "tokenizer": "tokenizer.json",
            "code": "0" * 64,
            "chat": "chat.json",
            "context": 256,
        }
        index = build_index(store, Parsing(chunk_bytes=1024))
        version = ranks.version_of(index, store.url)
        order = preparing(version, "new", Preparation(**usual | how), target.url)
        outcome = ranks.run(
            order,
            nodes or [self.node()],
            lambda rank: prepare(rank, order, target, index, DirectSupply(store)),
        )
        assert outcome.index is not None
        self.notes = outcome.notes
        return Dataset([Member("new@1", decode(encode(outcome.index)), DirectSupply(target))])

    def shown(self, dataset: Dataset) -> list[str]:
        """Its documents as text, with what is learned in brackets."""
        tokenizer = Tokenizer.from_file(str(self.model / "tokenizer.json"))

        def text(ids: list[int], labels: list[int]) -> str:
            runs = itertools.groupby(zip(ids, labels, strict=True), lambda one: one[1] != -100)
            return "".join(
                ("[{}]" if is_learned else "{}").format(
                    tokenizer.decode([one for one, _ in run], skip_special_tokens=False)
                )
                for is_learned, run in runs
            )

        return sorted(text(*one) for one in documents_in(dataset))


def documents_in(samples: Any) -> list[tuple[list[int], list[int]]]:
    """The ids and labels of each, without the padding."""
    found = []
    for sample in samples:
        borders = np.flatnonzero(sample["position_ids"] == 0)[1:]
        ids, labels = (np.split(sample[name], borders) for name in ("input_ids", "labels"))
        found += [
            (a.tolist(), b.tolist()) for a, b in zip(ids, labels, strict=True) if b.max() >= 0
        ]
    return found
