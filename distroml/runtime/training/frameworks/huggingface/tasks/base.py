"""What the tasks have in common."""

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
"""One sequence of a batch: lists of tokens, or of what belongs to each."""

LABELS: Final = "labels"
TRIED_SAMPLES: Final = 64
"""A dataset does not fit a job if so many of its first samples have nothing to learn."""
_UNLIMITED: Final = 10**9
"""A tokenizer without a limit states a larger one."""


class Task:
    """One that predicts tokens, unless it overrides ``count``.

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
        """The most tokens that the model is meant for. RoBERTa has more positions than that, and T5 no limit on them."""
        return min(self.positions, _positive(self.tokenizer.model_max_length))

    def limit(self, name: str, wanted: int | None) -> int:
        """The value of an argument for a length. Raises InvalidSpec if the model has too few positions."""
        if wanted is None or wanted == DEFAULT_MAX_LENGTH:
            return min(wanted or _UNLIMITED, self.usual_length())
        if wanted > self.positions:
            raise InvalidSpec(
                f"{ARGS}.{name} is {wanted}, and {self.section.model} takes {self.usual_length()} tokens at most.",
                field=f"{ARGS}.{name}",
            )
        return wanted

    def rows(self, sample: Sample) -> list[Row]:
        """Raises ``Unfit``."""
        raise NotImplementedError

    def is_surely_fit(self, sample: Sample) -> bool:
        """Return True if a sample can be seen to be good at much less cost than that of ``why_unfit``."""
        return False

    def why_unfit(self, sample: Sample) -> str:
        """Return what keeps a sample out of a batch, as the rest of a sentence about it; empty if nothing does."""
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
        """Padded on the right, and masked by length: the pad token may be the one that ends a text."""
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
        """What the loss of ``batch`` is the mean over."""
        return (batch[LABELS] != IGNORED).sum()

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        return model(**batch)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        loss: Tensor = outputs.loss
        return loss

    def measure(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        return {}

    def stop_tokens(self, sample: Sample) -> list[int]:
        """Those that end what the model learns to generate from such samples, if its configuration may lack them."""
        return []


def field_of(sample: Sample, named: str, usual: Sequence[str], option: str) -> str:
    """The field that the job has ``named``, or else the first ``usual`` one. Raises ``Unfit``."""
    wanted = [named] if named else usual
    found = next((name for name in wanted if sample.get(name) is not None), None)
    if found is None:
        present = ", ".join(name for name, value in sample.items() if value is not None)
        raise Unfit(
            f"has no {' or '.join(map(repr, wanted))} (it has: {present or 'nothing'}). Name the field in dataset_options.{option}"
        )
    return found


def text_of(sample: Sample, named: str, usual: Sequence[str], option: str = "inputs") -> str:
    """Raises ``Unfit``."""
    value = sample[name := field_of(sample, named, usual, option)]
    if not isinstance(value, str):
        raise Unfit(f"has no text in {name!r}, but {value!r:.60}")
    return value


def _positive(limit: int | None) -> int:
    return min(limit, _UNLIMITED) if limit and limit > 0 else _UNLIMITED


def _padded(lists: list[list[int]], filler: int) -> Tensor:
    longest = max(1, *map(len, lists))
    return torch.tensor([[*one, *[filler] * (longest - len(one))] for one in lists])
