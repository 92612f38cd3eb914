"""TRL's training chat templates, which mark assistant responses for loss masking.

As in SFTTrainer, such a template is never set on the tokenizer, so exports keep the model's original template.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.huggingface.tasks.vocabulary import FILLER
from distroml.runtime.training.frameworks.huggingface.weights.companions import Companions, unpacked
from distroml.spec.frameworks.chat_templates import template_named, training_name, trl_name_of

_KEY: Final = "training_template"


def named_templates(tokenizer: Any) -> dict[str, str]:
    """Return the tokenizer's templates by name. A single one is called ``default``."""
    sources = tokenizer.chat_template or {}
    return {"default": sources} if isinstance(sources, str) else dict(sources)


def find_training_template(tokenizer: Any) -> str:
    """Return TRL's replacement for the tokenizer's template; empty if it has none, or is not installed."""
    name = trl_name_of(named_templates(tokenizer).get("default", ""))
    if name is None:
        return ""
    # Most training templates are files next to their originals. Reading them avoids importing TRL and Datasets.
    if variant := training_name(name):
        return template_named(variant) or ""
    from trl.chat_template_utils import get_training_chat_template

    try:
        return get_training_chat_template(tokenizer) or ""
    except ValueError:
        return ""


class ChatCompanions(Companions):
    """``Companions`` that also store the training template, so masks do not depend on a node's TRL version."""

    training_template: str | None = None
    """The template used for masking. Empty means the model's own, and None means that nothing is masked."""
    _continues = False

    def choose_training_template(self, *, continues: bool) -> None:
        """Select the training template from this node's TRL. A restored state may later replace it.

        Args:
            continues: the job starts from another one, which may not have masked at all.
        """
        self.training_template, self._continues = find_training_template(self.tokenizer), continues
        if self.training_template:
            say("huggingface: responses are masked with TRL's training template, as in SFTTrainer")

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        # Left out where that is unambiguous, so that such jobs keep the digest that they have in earlier releases.
        if self.training_template or self._continues:
            state[_KEY] = self.training_template
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        own, is_same = self.training_template, state["settings"] == self._settings
        if not is_same:
            self._warn_of_changed_tokens(unpacked(state["files"].cpu()))
        if own and self._continues and _KEY not in state:
            say(
                "huggingface: the job of init_from did not use TRL's training template, so the masks may differ from its"
            )
        if own is None or not is_same:
            return
        self.training_template = state.get(_KEY, own if self._continues else "")
        if self.training_template != own:
            say("huggingface: TRL differs on this node; the job keeps the masks that it began with")

    def _warn_of_changed_tokens(self, files: Mapping[str, bytes]) -> None:
        """Warn if an added token of the ``init_from`` job is missing or has a different ID in this job's tokenizer."""
        known = self.tokenizer.get_vocab()
        for token in json.loads(files.get("tokenizer.json", b"{}")).get("added_tokens", ()):
            text, number = token["content"], token["id"]
            if known.get(text) != number and not text.startswith(FILLER):
                say(
                    f"huggingface: the job of init_from has trained token {number} as {text!r}, which it is not in this job. "
                    "To keep what it has learned, keep its chat_template_path, and begin added_tokens with its list"
                )
                return
