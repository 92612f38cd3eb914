"""Causal language modeling on text, completions, chats, Alpaca rows or tokens, as in TRL's SFTTrainer."""

from __future__ import annotations

from functools import cached_property
from itertools import pairwise
from typing import Any, Final

import numpy as np
from torch import Tensor, nn
from torch.nn import functional

from distroml.errors import InvalidDataset
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.formats import packed
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.tasks.chats import alpaca
from distroml.runtime.datasets.tasks.chats.messages import USUAL_FIELDS
from distroml.runtime.datasets.tasks.chats.packing import WITH_STRUCTS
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
from distroml.runtime.training.frameworks.huggingface.tasks.chats import Chats, Tokens, after_prompt
from distroml.runtime.training.frameworks.huggingface.tasks.learned_positions import (
    learned_positions,
    logits_only_at,
)
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import ChatCompanions
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.weighting.shares import IGNORED
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.data_checks import ALPACA, ALPACA_CHAT
from distroml.spec.frameworks.fine_tunes.fields import ARGS

POSITIONS: Final = "position_ids"
LEARNED: Final = "learned_positions"
SEPARATE_BY_POSITIONS: Final = frozenset(
    (
        "llama",
        "mistral",
        "qwen2",
        "qwen3",
        "gemma",
        "phi",
        "olmo2",
        "gpt2",
        "gpt_neox",
        "opt",
        "falcon",
    )
)
"""The model types that separate packed documents by ``position_ids``. Other models get one row per document."""
_USUAL: Final = (packed.INPUT_IDS, "tokens", *USUAL_FIELDS, "prompt", "text")


class CausalTask(Task):
    """The next-token prediction task. Its ``labels`` are already shifted by one position."""

    def __init__(
        self, spec: JobSpec, config: Any, companions: ChatCompanions, dataset: Dataset
    ) -> None:
        super().__init__(spec, config, companions, dataset)
        self._has_structs = any(
            member.index.summary.format in WITH_STRUCTS for member in dataset.members
        )
        self._known_chats: Chats | None = None
        text = config.get_text_config()
        has_router = hasattr(text, "output_router_logits")
        self._router_weight = getattr(text, "router_aux_loss_coef", 0.0) if has_router else 0.0
        for member in dataset.members:
            size = member.index.summary.settings.get("vocabulary")
            if size and size not in (len(self.tokenizer), getattr(text, "vocab_size", None)):
                raise InvalidDataset(
                    f"{member.name} was tokenized with a vocabulary of {size:,}, and {self.section.model} has "
                    f"{len(self.tokenizer):,}. Prepare it with that model's tokenizer."
                )
        tried = dataset[:TRIED_SAMPLES]
        if len(dataset.members) > 1:
            tried += dataset.__getitems__(dataset.first_ids[1:-1])
        has_alpaca_chats = ALPACA_CHAT in map(self._alpaca_format, tried)
        if (
            self.args.assistant_only_loss or has_alpaca_chats
        ) and arithmetic_flags.masks_like_trl():
            start = spec.init_from
            companions.choose_training_template(
                continues=bool(start and start.job and not start.weights_only)
            )
        if alpaca.is_alpaca(tried[0]) and not (self.args.dataset_format or self.inputs):
            how = self._alpaca_format(tried[0]) or f"their field {self._field(tried[0])!r}"
            say(f"huggingface: Alpaca rows are read as {how}; {ARGS}.dataset_format changes that")

    def usual_length(self) -> int:
        return self.positions

    @property
    def _chats(self) -> Chats:
        chats, template = self._known_chats, self._companions.training_template
        # Restoring a state may have replaced the tokenizer or the template.
        if chats is None or (chats.tokenizer, chats.training_template) != (
            self.tokenizer,
            template,
        ):
            chats = Chats(self.tokenizer, self.section, template, has_structs=self._has_structs)
            self._known_chats = chats
        return chats

    def rows(self, sample: Sample) -> list[Row]:
        if form := self._alpaca_format(sample):
            return [self._cut(*self._of_alpaca(sample, form))]
        field = self._field(sample)
        if field == packed.INPUT_IDS and packed.is_packed(sample):
            return [self._of_packed(sample)]
        if self._is_chat(sample, field):
            ids, learned = self._chats.tokens(sample, None if field == "prompt" else field)
        elif isinstance(sample[field], str):
            ids, learned = self._of_text(sample, field)
        else:
            ids, learned = self._of_tokens(sample, field)
        if field == "tokens":  # prepare gives these one token more than the context
            return [self._whole({"input_ids": ids[:-1], LABELS: _labels(ids, learned)[1:]})]
        return [self._cut(ids, learned)]

    def is_surely_fit(self, sample: Sample) -> bool:
        if not self._knows_all_tokens:
            return False
        try:
            if form := self._alpaca_format(sample):
                return form == ALPACA_CHAT and self._chats.renders(
                    _as_chat(sample), "messages", only_responses=self._masks_alpaca
                )
            field = self._field(sample)
            if field not in USUAL_FIELDS or self.args.completion_only_loss:
                return False
            return self._chats.renders(sample, field, only_responses=self.args.assistant_only_loss)
        except Unfit:
            return False

    @cached_property
    def _knows_all_tokens(self) -> bool:
        return len(self.tokenizer) <= self._vocabulary

    @property
    def _masks_alpaca(self) -> bool:
        return self.args.assistant_only_loss or self.args.completion_only_loss is not False

    def _cut(self, ids: list[int], learned: list[bool]) -> Row:
        end = self.max_length
        return {"input_ids": ids[:end], LABELS: [*_labels(ids, learned)[1:end], IGNORED]}

    def _alpaca_format(self, sample: Sample) -> str | None:
        """Return the Alpaca format to read a sample with, or None if it is not read as an Alpaca row.

        Unless the job sets ``dataset_format``, text, chat and token fields take precedence.
        """
        if self.args.dataset_format or self.inputs or "instruction" not in sample:
            return self.args.dataset_format
        if any(sample.get(name) is not None for name in _usual_fields(sample)):
            return None
        return ALPACA_CHAT if self.tokenizer.chat_template else ALPACA

    def _of_alpaca(self, sample: Sample, form: str) -> Tokens:
        if form == ALPACA_CHAT:
            return self._chats.of_messages(_as_chat(sample), only_responses=self._masks_alpaca)
        eos = self.tokenizer.eos_token_id
        ids: list[int] = []
        learned: list[bool] = []
        # Tokenize separately, as axolotl does, so that the prompt has the same tokens as at generation time.
        for prompt, response in alpaca.as_prompts(sample):
            prompt_ids = self._encoded(prompt, add_special_tokens=not ids)
            if prompt_ids[-1] == eos:  # some tokenizers end each text with it
                prompt_ids.pop()
            response_ids = self._encoded(response, add_special_tokens=False)
            response_ids += [eos] * (response_ids[-1:] != [eos])
            ids += prompt_ids + response_ids
            learned += [not self._masks_alpaca] * len(prompt_ids) + [True] * len(response_ids)
        return ids, learned

    def _field(self, sample: Sample) -> str:
        return field_of(sample, "".join(self.inputs), _usual_fields(sample), "inputs")

    def _is_chat(self, sample: Sample, field: str) -> bool:
        value = sample[field]
        is_list = isinstance(value, list | tuple | np.ndarray)
        return field in USUAL_FIELDS or (is_list and len(value) > 0 and isinstance(value[0], dict))

    def _of_text(self, sample: Sample, field: str) -> Tokens:
        is_pair = field == "prompt" and "completion" in sample
        if self.args.assistant_only_loss:
            raise Unfit(f"is no chat, which {ARGS}.assistant_only_loss needs")
        if self.args.completion_only_loss and not is_pair:
            raise Unfit(f"has no prompt and completion, which {ARGS}.completion_only_loss needs")
        text = sample[field] + (text_of(sample, "completion", ()) if is_pair else "")
        ids, eos = self._encoded(text), self.tokenizer.eos_token_id
        while ids[-2:] == [eos, eos]:  # the text has one, and the tokenizer has added another
            ids.pop()
        ids += [eos] * (ids[-1:] != [eos])
        if is_pair and self.args.completion_only_loss is not False:
            return after_prompt(self._encoded(sample[field]), ids)
        return ids, [True] * len(ids)

    def _encoded(self, text: str, **options: bool) -> list[int]:
        ids: list[int] = self.tokenizer(text, verbose=False, **options)["input_ids"]
        return ids[1:] if ids[:2] == [self.tokenizer.bos_token_id] * 2 else ids

    def _of_tokens(self, sample: Sample, field: str) -> Tokens:
        ids = np.asarray(sample[field])
        if ids.ndim != 1 or ids.dtype.kind not in "iu":
            raise Unfit(
                f"has neither text, messages nor tokens in {field!r}, but {sample[field]!r:.60}"
            )
        masks: dict[str, bool | None] = {
            "attention_mask": None,
            "assistant_masks": self.args.assistant_only_loss or None,
        }
        masks["completion_mask"] = self.args.completion_only_loss
        learned = np.ones(len(ids), np.bool_)
        for name in (
            LABELS,
            *(name for name, is_wanted in masks.items() if is_wanted is not False),
        ):
            if sample.get(name) is None:
                if masks.get(name) and sample.get(LABELS) is None:
                    raise Unfit(
                        f"has tokens with neither labels nor {name}, so all of them would be learned"
                    )
                continue
            values = np.asarray(sample[name])
            if values.shape != ids.shape:
                raise Unfit(f"has not as many {name} as tokens")
            if name == LABELS and ((values != ids) & (values != IGNORED)).any():
                raise Unfit(
                    f"has labels that are neither its tokens nor {IGNORED}; do not shift them"
                )
            learned &= values != (IGNORED if name == LABELS else 0)
        present = np.asarray(
            True if (mask := sample.get("attention_mask")) is None else mask, np.bool_
        )
        present = np.broadcast_to(present, ids.shape)
        return ids[present].tolist(), learned[present].tolist()

    def _of_packed(self, sample: Sample) -> Row:
        ids, labels, positions = (np.asarray(sample[name]) for name in packed.FIELDS)
        following = np.where(positions[1:] == 0, IGNORED, labels[1:]).tolist()
        return self._whole(
            {
                "input_ids": ids.tolist(),
                LABELS: [*following, IGNORED],
                POSITIONS: positions.tolist(),
            }
        )

    def _whole(self, row: Row) -> Row:
        if (length := len(row["input_ids"])) > self.positions:
            raise Unfit(
                f"has {length:,} tokens, and the model takes {self.positions:,}. Prepare it with a smaller --context"
            )
        if length > self.max_length:
            raise Unfit(
                f"has {length:,} prepared tokens, which are never cut. Raise {ARGS}.max_length, or make it null"
            )
        return row

    def joined(self, rows: list[Row]) -> Batch:
        batch = self._padded_documents(rows)
        # Here the labels are still on the host, so counting them waits for no GPU.
        positions = learned_positions(batch[LABELS])
        if positions is not None and arithmetic_flags.skips_unlearned_logits():
            batch[LEARNED] = positions
        return batch

    def _padded_documents(self, rows: list[Row]) -> Batch:
        has_alibi = getattr(self.config, "alibi", False)  # such a Falcon has no use for positions
        separates = self.config.model_type in SEPARATE_BY_POSITIONS and not has_alibi
        if separates and all(POSITIONS in row for row in rows):
            # With an attention mask, Transformers would not look at the positions.
            return self.padded(rows)
        return super().joined([document for row in rows for document in _documents(row)])

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        inputs = {name: tensor for name, tensor in batch.items() if name not in (LABELS, LEARNED)}
        more = {"output_router_logits": True} if self._router_weight else {}
        with logits_only_at(batch.get(LEARNED), model, batch[LABELS]):
            return model(**inputs, **more, use_cache=False)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        logits, labels = outputs.logits.float().flatten(0, 1), batch[LABELS].flatten()
        if len(logits) < len(labels):
            labels = labels[batch[LEARNED].flatten()]
        loss = functional.cross_entropy(logits, labels)
        # Llama 4 has a weight for this loss, but does not compute it.
        auxiliary = getattr(outputs, "aux_loss", None) if self._router_weight else None
        return loss if auxiliary is None else loss + self._router_weight * auxiliary

    def stop_tokens(self, sample: Sample) -> list[int]:
        if form := self._alpaca_format(sample):
            has_turns = form == ALPACA_CHAT
        else:
            has_turns = self._is_chat(sample, self._field(sample)) or packed.is_packed(sample)
        return [self.tokenizer.eos_token_id, *(self._chats.end_of_turn() if has_turns else ())]


def _as_chat(row: Sample) -> Sample:
    return {**row, "messages": alpaca.as_messages(row)}


def _usual_fields(sample: Sample) -> list[str]:
    return [name for name in _USUAL if name != "prompt" or "completion" in sample]


def _labels(ids: list[int], learned: list[bool]) -> list[int]:
    return [
        token if is_learned else IGNORED for token, is_learned in zip(ids, learned, strict=True)
    ]


def _documents(row: Row) -> list[Row]:
    begins = [at for at, position in enumerate(row.get(POSITIONS, ())) if at and not position]
    spans = pairwise([0, *begins, len(row["input_ids"])])
    return [{name: row[name][begin:end] for name in ("input_ids", LABELS)} for begin, end in spans]
