"""Tokenizes chats and computes their loss masks."""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from distroml.errors import InvalidDataset
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.tasks.chats import answers, roles
from distroml.runtime.datasets.tasks.chats.messages import Chat, chat_of, is_answer
from distroml.runtime.datasets.tasks.chats.packing import check_written
from distroml.runtime.datasets.tasks.chats.templates import Template
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import named_templates
from distroml.spec.frameworks.chat_templates import INSTALL_TRL, trl_files
from distroml.spec.frameworks.fine_tunes.fields import ARGS
from distroml.spec.frameworks.huggingface_section import HuggingFace

Tokens = tuple[list[int], list[bool]]
"""Token IDs, and for each token whether it contributes to the loss."""

_FIELDS_FOR_FLAGS: Final = {
    "--chat-template": f"{ARGS}.chat_template_path",
    "--transform": "dataset_options.transform",
    " or drop it": " it",
    "--field": "dataset_options.inputs",
    "Give --split-turns": "Use 'distroml dataset prepare --chat --split-turns'",
}
DEFAULT_DATE: Final = "2026-01-01"
"""The date passed to chat templates. The real date would differ between workers and between runs."""
_PROBE: Final = "DistroML0probe"
_PROBE_CHAT: Final = Chat(
    [{"role": "user", "content": "?"}, {"role": roles.ASSISTANT, "content": _PROBE}], [1], {}
)
_LIKE_A_TOKEN: Final = re.compile(r"<[^<>\s]{1,40}>")


class Chats:
    """Renders, tokenizes and masks chats. Nothing is added to what the template writes, so there is no second BOS.

    Args:
        training_template: takes the place of the tokenizer's where only responses are learned.
    """

    def __init__(
        self,
        tokenizer: Any,
        section: HuggingFace,
        training_template: str | None,
        *,
        has_structs: bool,
    ) -> None:
        self.tokenizer, self.training_template = tokenizer, training_template
        self._args, self._has_structs = section.args, has_structs
        self._has_told_of_tools = False
        self._named_roles: set[str] = set()
        sources = named_templates(tokenizer) | {"training": training_template or ""}
        today = datetime.date.fromisoformat(section.chat_date or DEFAULT_DATE)
        try:
            self._templates = {
                name: Template(sources[name], tokenizer.special_tokens_map, today)
                for name in ("default", "tool_use", "training")
                if sources.get(name)
            }
        except InvalidDataset as error:
            raise InvalidDataset(_for_a_job(error.detail)) from None
        self._added = {
            token.content.strip(): at
            for at, token in tokenizer.added_tokens_decoder.items()
            if token.content.strip()
        }
        plain, in_parts = self._try(_PROBE_CHAT), self._try(_in_parts(_PROBE_CHAT))
        self._needs_parts = _PROBE not in plain and _PROBE in in_parts
        self._example = in_parts if self._needs_parts else plain
        if not section.chat_date and "strftime_now" in sources.get("default", ""):
            say(
                f"huggingface: the chat template gets the date {today}; huggingface.chat_date sets another"
            )
        if self._args.chat_template or self._args.chat_template_path:
            self._warn_of_missing_tokens()

    def tokens(self, sample: Mapping[str, Any], field: str | None) -> Tokens:
        """Return a chat's token IDs and loss mask, as SFTTrainer computes them. Raise ``Unfit`` if the chat is invalid.

        Args:
            field: the field that holds the messages, or None to use ``prompt`` and ``completion``.
        """
        args = self._args
        if args.completion_only_loss and field is not None:
            raise Unfit(
                f"has no prompt and completion, which {ARGS}.completion_only_loss needs; use assistant_only_loss"
            )
        with _advising_a_job():
            chat = self._chat_of(sample, field)
            if field is None and args.completion_only_loss is not False:
                completion = sample["completion"]
                return self._completion(chat, 1 if isinstance(completion, str) else len(completion))
            return self._tokens(_with_all_answers(chat), only_responses=args.assistant_only_loss)

    def of_messages(self, sample: Mapping[str, Any], *, only_responses: bool) -> Tokens:
        """Tokenize the field ``messages``, whatever the job's arguments say about masks. Raises ``Unfit``."""
        with _advising_a_job():
            return self._tokens(self._chat_of(sample, "messages"), only_responses=only_responses)

    def renders(self, sample: Mapping[str, Any], field: str, *, only_responses: bool) -> bool:
        """Validate a chat by rendering it, which is much faster than tokenizing it.

        Return True if the chat is valid, and False if only tokenizing can decide. Raise ``Unfit`` if it is invalid.
        """
        chat = self._chat_of(sample, field)
        template = self._template_for(chat, only_responses=only_responses)
        if not chat.answers or (only_responses and not template.has_marks):
            return False  # without generation tags, a token may span prompt and response
        self._rendered(template, chat, only_responses=only_responses)
        return True

    def end_of_turn(self) -> list[int]:
        """Return the special token that ends a response, if there is one."""
        if self.training_template:
            # Use the last token that is trained on. An earlier one may end only part of a response, such as its
            # reasoning.
            chat = _in_parts(_PROBE_CHAT) if self._needs_parts else _PROBE_CHAT
            text, spans = answers.by_marks(self._templates["training"], chat)
            turn = text[: spans[-1][1]].rstrip()
            return [at for token, at in self._added.items() if turn.endswith(token)][:1]
        tail = self._example.partition(_PROBE)[2].strip()
        return [at for token, at in self._added.items() if tail.startswith(token)][:1]

    def _chat_of(self, sample: Mapping[str, Any], field: str | None) -> Chat:
        if "default" not in self._templates:
            raise Unfit(
                "is a chat, and the model has no chat template, as is usual for a base model. Name its instruction-tuned "
                f"version or a Jinja file in {ARGS}.chat_template_path, or a template such as chatml in chat_template"
            )
        chat = chat_of(dict(sample), field, has_structs=self._has_structs)
        self._warn_of_unknown_roles(chat)
        chat = self._templates["default"].with_its_roles(chat)
        return _in_parts(chat) if self._needs_parts else chat

    def _warn_of_unknown_roles(self, chat: Chat) -> None:
        for role in roles.unknown(chat.roles):
            if role not in self._named_roles and len(self._named_roles) < roles.MAX_NAMED:
                self._named_roles.add(role)
                say(
                    f"huggingface: a chat has the unknown role {role}. The template gets such messages unchanged, and they do "
                    "not count as responses. If they are, give them the role assistant in dataset_options.transform"
                )

    def _template_for(self, chat: Chat, *, only_responses: bool) -> Template:
        if "tools" in chat.variables and "tool_use" in self._templates:
            return self._templates["tool_use"]
        return self._templates[
            "training" if only_responses and self.training_template else "default"
        ]

    def _completion(self, chat: Chat, messages: int) -> Tokens:
        """Tokenize a chat, excluding everything before its last ``messages`` messages from the loss."""
        only_responses = self._args.assistant_only_loss
        if only_responses and not self.training_template:
            return self._tokens(chat, only_responses=True)
        # TRL's templates may not tag each response separately, so the prompt is identified by its tokens.
        whole = _with_all_answers(chat) if only_responses else chat
        ids, learned = self._tokens(whole, only_responses=only_responses)
        template = self._template_for(chat, only_responses=only_responses)
        prompt = template.text(
            chat.messages[: len(chat.messages) - messages], chat.variables, prompts=True
        )
        _, is_completion = after_prompt(self._encoded(prompt)["input_ids"], ids)
        return ids, list(map(all, zip(learned, is_completion, strict=True)))

    def _tokens(self, chat: Chat, *, only_responses: bool) -> Tokens:
        template = self._template_for(chat, only_responses=only_responses)
        rendered = self._rendered(template, chat, only_responses=only_responses)
        if not rendered.answers:
            ids = self._encoded(rendered.text)["input_ids"]
            return ids, [not only_responses] * len(ids)
        encoding = self._encoded(rendered.text, return_offsets_mapping=True)
        if "offset_mapping" not in encoding:
            raise Unfit(
                f"cannot be masked for {ARGS}.assistant_only_loss: the tokenizer gives no offsets"
            )
        mask = answers.learned(rendered, encoding["offset_mapping"], is_marked=template.has_marks)
        return encoding["input_ids"], mask.tolist()

    def _rendered(
        self, template: Template, chat: Chat, *, only_responses: bool
    ) -> answers.Rendered:
        """Render a chat to text. With ``only_responses``, also locate the responses in that text."""
        if not only_responses and any(message.get("weight") == 0 for message in chat.messages):
            raise Unfit(f"has a message with the weight 0, which needs {ARGS}.assistant_only_loss")
        if not (only_responses and chat.answers):
            rendered = answers.Rendered(template.text(chat.messages, chat.variables), [])
        elif template.has_marks:
            rendered = answers.by_marks(template, chat)
        else:
            rendered = self._by_prompts(template, chat)
        if chat.answers:
            check_written(template, self._without_unlisted_tools(template, chat), rendered.text)
        return rendered

    def _without_unlisted_tools(self, template: Template, chat: Chat) -> Chat:
        """Exempt ``tools`` from validation if the template renders only tool calls, like DeepSeek's. TRL allows this
        too.
        """
        writes_only_calls = (
            "tools" in chat.variables
            and template.mentions("tool_calls")
            and not template.mentions("tools")
        )
        if not (self.training_template and writes_only_calls):
            return chat
        if not self._has_told_of_tools:
            self._has_told_of_tools = True
            say(
                "huggingface: the chat template does not write the field tools; describe them in the system message"
            )
        return replace(chat, variables={})

    def _by_prompts(self, template: Template, chat: Chat) -> answers.Rendered:
        try:
            return answers.by_prompts(template, chat, tuple(self._added), may_split=False)[0]
        except Unfit as error:
            if trl_files():
                raise
            raise Unfit(f"{error}. TRL has such templates for many models: {INSTALL_TRL}") from None

    def _encoded(self, text: str, **options: bool) -> Any:
        return self.tokenizer(text, add_special_tokens=False, verbose=False, **options)

    def _try(self, chat: Chat) -> str:
        """Return the text of a chat, or nothing if it cannot be rendered."""
        try:
            return self._templates["default"].text(chat.messages, {})
        except (KeyError, Unfit):
            return ""

    def _warn_of_missing_tokens(self) -> None:
        written = set(_LIKE_A_TOKEN.findall(self._example))
        if missing := sorted(written - self._added.keys()):
            say(
                f"huggingface: the chat template writes {', '.join(missing)}, which the tokenizer takes for plain text. "
                f"Generation cannot stop at such text. To make tokens of it, set {ARGS}.added_tokens: {missing}"
            )


def _with_all_answers(chat: Chat) -> Chat:
    """Return the chat with every assistant message of nonzero weight marked as a response, even in the prompt."""
    numbered = enumerate(chat.messages)
    responses = [at for at, message in numbered if is_answer(message) and message.get("weight", 1)]
    return replace(chat, answers=responses)


def _in_parts(chat: Chat) -> Chat:
    """Make each content a list of parts, the only form that the templates of some multimodal models write."""
    messages = [dict(message) for message in chat.messages]
    for message in messages:
        if isinstance(text := message.get("content"), str):
            message["content"] = [{"type": "text", "text": text}]
    return replace(chat, messages=messages)


def after_prompt(prompt: list[int], ids: list[int]) -> Tokens:
    """Return ``ids`` with a loss mask that excludes the prompt. A token spanning the boundary is trained on."""
    pairs = enumerate(zip(prompt, ids, strict=False))
    shared = next((at for at, (token, other) in pairs if token != other), len(prompt))
    return ids, [at >= shared for at in range(len(ids))]


@contextmanager
def _advising_a_job() -> Iterator[None]:
    try:
        yield
    except Unfit as error:
        raise Unfit(_for_a_job(str(error))) from None


def _for_a_job(advice: str) -> str:
    """Rewrite a message of ``distroml dataset prepare`` to name job fields instead of that command's flags."""
    for flag, field in _FIELDS_FOR_FLAGS.items():
        advice = advice.replace(flag, field)
    return advice
