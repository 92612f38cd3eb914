"""The masked language modeling task, with masks chosen by Transformers' collator."""

from __future__ import annotations

from typing import Any

from transformers import DataCollatorForLanguageModeling

from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.training.frameworks.huggingface.tasks.base import (
    LABELS,
    Batch,
    Row,
    Sample,
    Task,
    text_of,
)
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import ChatCompanions
from distroml.runtime.training.frameworks.huggingface.weights.source import refusal
from distroml.spec import JobSpec

_SPECIAL = "special_tokens_mask"


class MaskedTask(Task):
    def __init__(
        self, spec: JobSpec, config: Any, companions: ChatCompanions, dataset: Dataset
    ) -> None:
        super().__init__(spec, config, companions, dataset)
        if self.tokenizer.mask_token is None:
            raise refusal(self.section, "has no mask token, which masked_lm needs")

    def rows(self, sample: Sample) -> list[Row]:
        text = text_of(sample, "".join(self.inputs), ("text",))
        encoding = self.tokenizer(
            text, truncation=True, max_length=self.max_length, return_special_tokens_mask=True
        )
        return [{name: encoding[name] for name in ("input_ids", _SPECIAL)}]

    def has_target(self, row: Row) -> bool:
        return not all(row[_SPECIAL])

    def joined(self, rows: list[Row]) -> Batch:
        """Collate rows and mask random tokens, using PyTorch's generator as seeded for this step and shard."""
        batch = super().joined(rows)
        spared = batch.pop(_SPECIAL).bool() | (batch["attention_mask"] == 0)
        collator = DataCollatorForLanguageModeling(
            self.tokenizer, mlm_probability=self.args.mlm_probability
        )
        batch["input_ids"], batch[LABELS] = collator.torch_mask_tokens(batch["input_ids"], spared)
        return batch
