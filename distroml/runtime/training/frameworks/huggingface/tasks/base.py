"""The base class and shared helpers of the fine-tuning tasks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from distroml.errors import InvalidSpec
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import ChatCompanions
from distroml.runtime.training.step.weighting.shares import IGNORED
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.data_checks import input_fields
from distroml.spec.frameworks.fine_tunes.fields import ARGS
from distroml.spec.frameworks.huggingface_section import DEFAULT_MAX_LENGTH

Sample = Mapping[str, Any]
Batch = dict[str, Tensor]
Row = dict[str, Any]
"""One tokenized sequence of a batch, with fields such as ``input_ids`` and ``labels``."""

LABELS: Final = "labels"
TRIED_SAMPLES: Final = 64
"""The number of leading samples to inspect. If none has a training target, the dataset is rejected."""
_UNLIMITED: Final = 10**9
"""The length that stands for no limit. Unlimited tokenizers report an even larger number."""


class Task:
    """Base class that tokenizes and batches samples and computes the loss, by default per predicted token.

    Args:
        config: the model's; a task may complete it.
    """

    predicts_tokens = True

    def __init__(
        self, spec: JobSpec, config: Any, companions: ChatCompanions, dataset: Dataset
    ) -> None:
        assert spec.huggingface is not None
        self.section, self.args = spec.huggingface, spec.huggingface.args
        self.config, self._companions = config, companions
        self.inputs = input_fields(spec)
        self.targets = str(spec.dataset_options.get("targets", ""))
        self.positions: int = _positive(
            getattr(config.get_text_config(), "max_position_embeddings", None)
        )
        self._vocabulary: int = getattr(config.get_text_config(), "vocab_size", _UNLIMITED)
        self.max_length = self.limit("max_length", self.args.max_length)

    @property
    def tokenizer(self) -> Any:
        return self._companions.tokenizer

    def usual_length(self) -> int:
        """Return the model's intended maximum length. RoBERTa has more positions than that, and T5 has no limit."""
        return min(self.positions, _positive(self.tokenizer.model_max_length))

    def limit(self, name: str, wanted: int | None) -> int:
        """Resolve the length argument ``name``. Raise ``InvalidSpec`` if it exceeds the model's positions."""
        if wanted is None or wanted == DEFAULT_MAX_LENGTH:
            return min(wanted or _UNLIMITED, self.usual_length())
        if wanted > self.positions:
            raise InvalidSpec(
                f"{ARGS}.{name} is {wanted}, and {self.section.model} takes {self.usual_length()} tokens at most.",
                field=f"{ARGS}.{name}",
            )
        return wanted

    def rows(self, sample: Sample) -> list[Row]:
        """Tokenize a sample into batch rows. Raise ``Unfit`` if the task cannot use it."""
        raise NotImplementedError

    def is_surely_fit(self, sample: Sample) -> bool:
        """Return True if a check much cheaper than ``why_unfit`` proves that the sample is valid."""
        return False

    def why_unfit(self, sample: Sample) -> str:
        """Return why a sample is unusable, as a phrase such as "cannot be tokenized", or '' if it is valid."""
        try:
            for row in self.rows(sample):
                self._check_tokens(
                    min(row["input_ids"], default=0), max(row["input_ids"], default=0)
                )
        except Unfit as error:
            return str(error)
        except (TypeError, ValueError) as error:  # as for half of a surrogate pair, or ragged lists
            return f"cannot be tokenized ({type(error).__name__}: {error!s:.200})"
        return ""

    def has_target(self, row: Row) -> bool:
        return any(label != IGNORED for label in row[LABELS])

    def joined(self, rows: list[Row]) -> Batch:
        """Collate rows into a right-padded batch. The mask is based on length, since the pad token may be EOS."""
        batch = self.padded(rows)
        batch["attention_mask"] = _padded([[1] * len(row["input_ids"]) for row in rows], 0)
        return batch

    def padded(self, rows: list[Row]) -> Batch:
        fillers = {"input_ids": self.tokenizer.pad_token_id, LABELS: IGNORED}
        batch = {
            name: _padded([row[name] for row in rows], fillers.get(name, 0)) for name in rows[0]
        }
        self._check_tokens(int(batch["input_ids"].min()), int(batch["input_ids"].max()))
        return batch

    def _check_tokens(self, lowest: int, highest: int) -> None:
        if lowest < 0 or highest >= self._vocabulary:
            found = f"down to {lowest}" if lowest < 0 else f"up to {highest}"
            raise Unfit(
                f"has tokens {found}, and the model knows those from 0 to {self._vocabulary - 1}"
            )

    def count(self, batch: Batch) -> Tensor | int:
        """Return the number of targets that the loss of ``batch`` averages over."""
        return (batch[LABELS] != IGNORED).sum()

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        return model(**batch)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        loss: Tensor = outputs.loss
        return loss

    def measure(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        return {}

    def stop_tokens(self, sample: Sample) -> list[int]:
        """Return the tokens that end a response in samples like this one, for the generation config."""
        return []


def field_of(sample: Sample, named: str, usual: Sequence[str], option: str) -> str:
    """Return the field ``named``, or else the first ``usual`` field present. Raise ``Unfit`` if it is missing."""
    wanted = [named] if named else usual
    field = next((name for name in wanted if sample.get(name) is not None), None)
    if field is None:
        present = ", ".join(name for name, value in sample.items() if value is not None)
        raise Unfit(
            f"has no {' or '.join(map(repr, wanted))} (it has: {present or 'nothing'}). Name the field in dataset_options.{option}"
        )
    return field


def text_of(sample: Sample, named: str, usual: Sequence[str], option: str = "inputs") -> str:
    """Return the string in the field that ``field_of`` selects. Raise ``Unfit`` if there is none."""
    value = sample[name := field_of(sample, named, usual, option)]
    if not isinstance(value, str):
        raise Unfit(f"has no text in {name!r}, but {value!r:.60}")
    return value


def _positive(limit: int | None) -> int:
    return min(limit, _UNLIMITED) if limit and limit > 0 else _UNLIMITED


def _padded(lists: list[list[int]], filler: int) -> Tensor:
    longest = max(1, *map(len, lists))
    return torch.tensor([[*row, *[filler] * (longest - len(row))] for row in lists])
