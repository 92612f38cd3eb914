"""The tokens of a chat and which of them are learned, by the rules that ``prepare --chat`` has for templates and responses."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from typing import Any, Final

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.tasks.chats import answers
from distroml.runtime.datasets.tasks.chats.messages import ASSISTANT, Chat, chat_of
from distroml.runtime.datasets.tasks.chats.packing import check_written
from distroml.runtime.datasets.tasks.chats.templates import Template
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.spec.frameworks.fine_tunes.fields import ARGS
from distroml.spec.frameworks.fine_tunes.section import HuggingFace

Tokens = tuple[list[int], list[bool]]
"""Their ids, and for each whether it is learned."""

_FIELDS_FOR_FLAGS: Final = {
    "--chat-template": f"{ARGS}.chat_template_path",
    "--chat-date": "huggingface.chat_date:",
    "--transform": "dataset_options.transform",
    " or drop it": " it",
    "--field": "dataset_options.inputs",
    "Give --split-turns": "Use 'distroml dataset prepare --chat --split-turns'",
}
_PROBE: Final = "DistroML0probe"


class Chats:
    """Nothing is added to what the template writes, so there is no second BOS."""

    def __init__(self, tokenizer: Any, section: HuggingFace, *, has_structs: bool) -> None:
        self.tokenizer, self._args, self._has_structs = tokenizer, section.args, has_structs
        sources = tokenizer.chat_template or {}
        named = {"default": sources} if isinstance(sources, str) else sources
        today = datetime.date.fromisoformat(section.chat_date) if section.chat_date else None
        try:
            self._templates = {
                name: Template(named[name], tokenizer.special_tokens_map, today)
                for name in ("default", "tool_use")
                if name in named
            }
        except InvalidDataset as error:
            raise InvalidDataset(_for_a_job(error.detail)) from None
        self._added = {
            one.content.strip(): at
            for at, one in tokenizer.added_tokens_decoder.items()
            if one.content.strip()
        }

    def tokens(self, sample: Mapping[str, Any], field: str | None) -> Tokens:
        """Raises ``Unfit``.

        Args:
            field: has the messages; None: ``prompt`` and ``completion`` do.
        """
        if "default" not in self._templates:
            raise Unfit(
                "is a chat, and the model has no chat template, as is usual for a base model. Name its instruction-tuned "
                f"version, or a Jinja file in {ARGS}.chat_template_path"
            )
        try:
            return self._tokens(sample, field)
        except Unfit as error:
            raise Unfit(_for_a_job(str(error))) from None

    def _tokens(self, sample: Mapping[str, Any], field: str | None) -> Tokens:
        args = self._args
        if args.completion_only_loss and field is not None:
            raise Unfit(
                f"has no prompt and completion, which {ARGS}.completion_only_loss needs; use assistant_only_loss"
            )
        chat = chat_of(dict(sample), field, has_structs=self._has_structs)
        skips_prompt = field is None and args.completion_only_loss is not False
        if not skips_prompt:
            said = [
                at
                for at, one in enumerate(chat.messages)
                if one["role"] == ASSISTANT and one.get("weight", 1)
            ]
            chat = Chat(chat.messages, said, chat.variables)
        template = self._templates["default"]
        if "tools" in chat.variables:
            template = self._templates.get("tool_use", template)
        text = template.text(chat.messages, chat.variables)
        if chat.answers:
            check_written(template, chat, text)
        encoding = self._encoded(text, return_offsets_mapping=args.assistant_only_loss)
        ids = encoding["input_ids"]
        if args.assistant_only_loss:
            return ids, self._responses(template, chat, encoding)
        if any(one.get("weight") == 0 for one in chat.messages):
            raise Unfit(f"has a message with the weight 0, which needs {ARGS}.assistant_only_loss")
        if not skips_prompt:
            return ids, [True] * len(ids)
        completion = sample["completion"]
        before = chat.messages[
            : len(chat.messages) - (1 if isinstance(completion, str) else len(completion))
        ]
        return after_prompt(
            self._encoded(template.text(before, chat.variables, prompts=True))["input_ids"], ids
        )

    def _responses(self, template: Template, chat: Chat, encoding: Any) -> list[bool]:
        if not chat.answers:
            return [False] * len(encoding["input_ids"])
        if "offset_mapping" not in encoding:
            raise Unfit(
                f"cannot be masked for {ARGS}.assistant_only_loss: the tokenizer gives no offsets"
            )
        if template.has_marks:
            rendered = answers.by_marks(template, chat)
        else:
            (rendered,) = answers.by_prompts(template, chat, tuple(self._added), may_split=False)
        mask = answers.learned(rendered, encoding["offset_mapping"], is_marked=template.has_marks)
        return list(map(bool, mask))

    def _encoded(self, text: str, **options: bool) -> Any:
        return self.tokenizer(text, add_special_tokens=False, verbose=False, **options)

    def end_of_turn(self) -> list[int]:
        """The special token that the template writes right after a response, if there is one."""
        messages = [{"role": "user", "content": "?"}, {"role": ASSISTANT, "content": _PROBE}]
        try:
            tail = self._templates["default"].text(messages, {}).partition(_PROBE)[2].strip()
        except (KeyError, Unfit):
            return []
        return [at for token, at in self._added.items() if tail.startswith(token)][:1]


def after_prompt(prompt: list[int], ids: list[int]) -> Tokens:
    """A token that joins the end of the prompt with the completion is learned."""
    pairs = enumerate(zip(prompt, ids, strict=False))
    shared = next((at for at, (one, other) in pairs if one != other), len(prompt))
    return ids, [at >= shared for at in range(len(ids))]


def _for_a_job(advice: str) -> str:
    """The advice for ``prepare``, with the job's fields in place of that command's flags."""
    for flag, field in _FIELDS_FOR_FLAGS.items():
        advice = advice.replace(flag, field)
    return advice
