"""The sequence classification task: single-label, multi-label or regression, on a text or a text pair."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.schema.labels import shown
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.frameworks.huggingface.tasks.base import (
    LABELS,
    TRIED_SAMPLES,
    Batch,
    Row,
    Sample,
    Task,
    field_of,
    text_of,
)
from distroml.runtime.training.frameworks.huggingface.tasks.labels import labels_for, refuse_one_hot
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import ChatCompanions
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.data_checks import MULTI, REGRESSION, SINGLE

MAX_SCANNED: Final = 200_000
"""The size of the largest dataset, in samples, that a worker scans at startup to find its classes."""
_AT_ONCE: Final = 1024
_USUAL: Final = ("label", "labels")


class ClassificationTask(Task):
    predicts_tokens = False

    def __init__(
        self, spec: JobSpec, config: Any, companions: ChatCompanions, dataset: Dataset
    ) -> None:
        super().__init__(spec, config, companions, dataset)
        self._field = field_of(dataset[0], self.targets, _USUAL, "targets")
        refuse_one_hot(
            [
                self._label(sample)
                for sample in dataset[:TRIED_SAMPLES]
                if sample.get(self._field) is not None
            ]
        )
        is_classifier = any(
            architecture.endswith("ForSequenceClassification")
            for architecture in config.architectures or ()
        )
        known = [name for _, name in sorted(config.id2label.items())] if is_classifier else []
        classes = dataset.classes.get(self._field, ())
        self._labels = labels = labels_for(
            self.section, classes, known, partial(self._values, dataset)
        )
        config.id2label = dict(enumerate(labels.names))
        config.label2id = {name: at for at, name in enumerate(labels.names)}
        config.problem_type = labels.problem_type
        classes_told = f" with the classes {shown(labels.names)}" * (
            labels.problem_type != REGRESSION
        )
        say(f"huggingface: {labels.problem_type}{classes_told}")
        if len(known) == len(labels.names) > 1 and tuple(known) != labels.names:
            say(
                f"huggingface: the model's head was trained on {shown(known)}, and its outputs now mean these."
            )

    def _values(self, dataset: Dataset) -> Iterator[Any]:
        yield self._label(dataset[0])
        if len(dataset) > MAX_SCANNED:
            raise InvalidSpec(
                f"huggingface.labels is missing, and {dataset!r} is too large to be searched for its classes. List them, or "
                f"set huggingface.problem_type to {REGRESSION}.",
                field="huggingface.labels",
            )
        for begin in range(1, len(dataset), _AT_ONCE):
            for number, sample in enumerate(dataset[begin : begin + _AT_ONCE], begin):
                try:
                    yield self._label(sample)
                except Unfit as error:
                    raise Unfit(str(error), number) from None

    def _label(self, sample: Sample) -> Any:
        value = sample[field_of(sample, self._field, (), "targets")]
        return value.tolist() if hasattr(value, "tolist") else value

    def rows(self, sample: Sample) -> list[Row]:
        texts = [text_of(sample, name, ("text", "sentence")) for name in self.inputs or ("",)]
        encoding = self.tokenizer(
            *texts, truncation=True, max_length=self.max_length, return_attention_mask=False
        )
        return [{**encoding, LABELS: self._labels.target(self._label(sample))}]

    def has_target(self, row: Row) -> bool:
        return True

    def joined(self, rows: list[Row]) -> Batch:
        texts = [{name: values for name, values in row.items() if name != LABELS} for row in rows]
        batch = super().joined(texts)
        if getattr(self.config, "summary_type", None) == "last":
            # XLNet classifies by the last position, even if that is padding.
            lengths = [len(text["input_ids"]) for text in texts]
            batch = {
                name: torch.stack([row.roll(-n) for row, n in zip(padded, lengths, strict=True)])
                for name, padded in batch.items()
            }
        return batch | {LABELS: torch.tensor([row[LABELS] for row in rows])}

    def count(self, batch: Batch) -> int:
        return len(batch[LABELS])

    def measure(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        if self._labels.problem_type == SINGLE:
            return {"accuracy": (outputs.logits.argmax(-1) == batch[LABELS]).double().mean()}
        if self._labels.problem_type == MULTI:
            return {
                "accuracy": ((outputs.logits > 0) == batch[LABELS].bool()).all(-1).double().mean()
            }
        return {}
