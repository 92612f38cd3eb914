"""The sequence-to-sequence task for encoder-decoder models."""

from __future__ import annotations

from typing import Any

from torch import nn

from distroml.runtime.training.frameworks.huggingface.tasks.base import (
    LABELS,
    Batch,
    Row,
    Sample,
    Task,
    text_of,
)


class Seq2SeqTask(Task):
    def rows(self, sample: Sample) -> list[Row]:
        source = text_of(sample, "".join(self.inputs), ("prompt", "source", "text"))
        target = text_of(sample, self.targets, ("completion", "target", "summary"), "targets")
        most = self.limit("max_target_length", self.args.max_target_length or self.args.max_length)
        inputs = self.tokenizer(
            self.args.source_prefix + source, truncation=True, max_length=self.max_length
        )
        labels = self.tokenizer(text_target=target, truncation=True, max_length=most)
        return [{"input_ids": inputs["input_ids"], LABELS: labels["input_ids"]}]

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        return model(**batch, use_cache=False)
