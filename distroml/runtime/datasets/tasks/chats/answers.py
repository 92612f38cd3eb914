"""Finds the characters and tokens of a rendered chat that belong to the assistant's answers.

If the template does not mark answers, an answer is the text that the template adds after the generation prompt, which
is what the model has to generate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.tasks.chats.messages import Chat, is_answer
from distroml.runtime.datasets.tasks.chats.templates import Span, Template
from distroml.runtime.datasets.tasks.packing import Unfit

_MARK_THEM: Final = (
    "Give a --chat-template that encloses each answer in {% generation %} and {% endgeneration %}"
)
_PROBE: Final = "DistroML0probe"


class Rendered(NamedTuple):
    text: str
    answers: list[Span]


def by_marks(template: Template, chat: Chat) -> Rendered:
    """Render a chat and locate its answers by the template's ``{% generation %}`` tags, or raise ``Unfit``."""
    text, spans = template.marked(chat.messages, chat.variables)
    assistant_turns = [at for at, message in enumerate(chat.messages) if is_answer(message)]
    if not spans:
        raise Unfit(f"has answers, and the chat template marks none of them. {_MARK_THEM}")
    if assistant_turns == chat.answers:
        return Rendered(text, spans)
    if len(spans) != len(assistant_turns):
        raise Unfit(
            f"has {len(assistant_turns)} answers, of which only some are learned, and the chat template marks {len(spans)} places. "
            f"{_MARK_THEM}, once"
        )
    return Rendered(
        text, [span for at, span in zip(assistant_turns, spans, strict=True) if at in chat.answers]
    )


def by_prompts(
    template: Template, chat: Chat, ends: tuple[str, ...], *, may_split: bool
) -> list[Rendered]:
    """Render a chat and locate each answer by comparing renderings with and without it.

    Args:
        ends: the tokens that can end a turn.
        may_split: if the template rewrites an answer once more messages follow, also return the prefix of the chat that
            ends with that answer. Prefixes come before the full chat.

    Raises:
        Unfit: the answers cannot be identified with certainty.
    """
    if chat.answers[0] == 0:
        raise Unfit("begins with an answer, which has no prompt. Have a --transform fix or drop it")
    renderings = [Rendered(template.text(chat.messages, chat.variables), [])]
    closing = _closing(template, chat, ends)
    for at in reversed(chat.answers):
        prompt = template.text(chat.messages[:at], chat.variables, prompts=True)
        is_last = at == len(chat.messages) - 1
        whole = (
            renderings[0].text
            if is_last
            else template.text(chat.messages[: at + 1], chat.variables)
        )
        if not whole.startswith(prompt):
            raise Unfit(
                f"has an answer (message {at + 1}) that the chat template does not write after its prompt for an answer, "
                f"which ends in {prompt[-40:]!r}. {_MARK_THEM}"
            )
        # Generation stops at the end of the turn, so anything after it is excluded from the loss.
        turn = whole.rstrip()
        if (shorter := turn.removesuffix(closing).rstrip()).endswith(ends, len(prompt)):
            turn = shorter
        elif not turn.endswith(ends, len(prompt)):
            raise Unfit(
                f"has an answer (message {at + 1}) that the chat template does not end with a special token, so a model "
                f"would not learn to stop: {whole[-40:]!r}. {_MARK_THEM}, with the token that ends it"
            )
        if not renderings[-1].text.startswith(turn):
            if not may_split:
                raise Unfit(
                    f"has an answer (message {at + 1}) that the chat template rewrites, or whose prompt it rewrites, once "
                    "more messages follow. Give --split-turns to learn each answer as the model would generate it, or a "
                    "--chat-template with {% generation %} marks"
                )
            renderings.append(Rendered(whole, []))
        renderings[-1].answers.insert(0, (len(prompt), len(turn)))
    return [rendering for rendering in reversed(renderings) if rendering.answers]


def _closing(template: Template, chat: Chat, ends: tuple[str, ...]) -> str:
    """Return the EOS token if the template appends it in place of a generation prompt, else an empty string.

    Raises:
        Unfit: the template ignores ``add_generation_prompt`` and writes a header before or after the answer.
    """
    at = chat.answers[0]
    before, eos = chat.messages[:at], template.tokens.get("eos_token", "")
    closed = template.text(before, chat.variables)
    prompt = template.text(before, chat.variables, prompts=True)
    if closed != prompt:
        is_closed = closed.rstrip().endswith(eos) and not prompt.startswith(closed.rstrip())
        return eos if is_closed else ""
    is_in_parts = isinstance(chat.messages[at].get("content"), list)
    content = [{"type": "text", "text": _PROBE}] if is_in_parts else _PROBE
    probe = {"role": chat.messages[at]["role"], "content": content}
    text = template.text([*before, probe], chat.variables)
    head, _, tail = text.removeprefix(prompt).partition(_PROBE)
    if head.strip() or (tail.strip() and tail.strip() not in ends):
        raise Unfit(
            "has answers that cannot be distinguished from their headers, since the chat template ignores add_generation_prompt. "
            + _MARK_THEM
        )
    return ""


def learned(rendered: Rendered, offsets: Sequence[Span], *, is_marked: bool) -> NDArray[np.bool_]:
    """Return a mask of the tokens that belong to answers, given each token's character ``offsets``.

    With ``is_marked``, every token that overlaps an answer counts, as in transformers.

    Raises:
        Unfit: the template has no tags, and a token contains text from both sides of an answer's boundary.
    """
    text, mask = rendered.text, np.zeros(len(offsets), np.bool_)
    firsts, lasts = np.array(offsets, np.int64).reshape(-1, 2).T
    for begin, end in rendered.answers:
        touched = (lasts > begin) & (firsts < end)
        for at in () if is_marked else np.flatnonzero(touched & ((firsts < begin) | (lasts > end))):
            first, last = offsets[int(at)]
            if (text[first:begin] + text[end:last]).strip():
                if text[max(first, begin) : min(last, end)].strip():
                    raise Unfit(
                        f"has the token {text[first:last]!r}, which is part prompt and part answer. {_MARK_THEM}, or one "
                        "that ends the prompt with a special token or a line break"
                    )
                touched[at] = False
        mask |= touched
    return mask
