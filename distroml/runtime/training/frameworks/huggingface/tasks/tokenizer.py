"""The tokenizer of a fine-tune, with the job's special tokens and chat template."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import transformers

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import named_templates
from distroml.runtime.training.frameworks.huggingface.weights.source import refusal
from distroml.spec.frameworks.chat_templates import TOKENIZER_DEFAULT, known_names, template_named
from distroml.spec.frameworks.huggingface_section import CAUSAL, SEQ2SEQ, HuggingFace


def load_tokenizer(section: HuggingFace, folder: Path) -> tuple[Any, int]:
    """Return the job's tokenizer, and how many tokens the job has added to it. Raises InvalidSpec."""
    tokenizer, args = _pretrained(section, folder), section.args
    size = len(tokenizer)
    if args.chat_template_path is not None:
        _take_template_at(args.chat_template_path, tokenizer)
    elif args.chat_template not in (None, TOKENIZER_DEFAULT):
        tokenizer.chat_template = _template_named(str(args.chat_template), tokenizer)
    if args.added_tokens:
        tokenizer.add_tokens(list(args.added_tokens), special_tokens=True)
    _set_special_tokens(section, tokenizer)
    return tokenizer, len(tokenizer) - size


def _pretrained(section: HuggingFace, folder: Path) -> Any:
    try:
        tokenizer: Any = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    except (OSError, ValueError, TypeError, ImportError) as error:
        raise refusal(
            section, f"has no tokenizer that can be loaded: {error}".rstrip(".")
        ) from None
    files = list(tokenizer.vocab_files_names.values())
    if files and not any((folder / name).exists() for name in ("tokenizer.json", *files)):
        # Transformers then makes one that knows only the special tokens.
        raise refusal(section, "has no tokenizer; save it into the same folder")
    if section.task == SEQ2SEQ and getattr(tokenizer, "tgt_lang", "") is None:
        # It would mark each target as being in the language of the source.
        raise refusal(
            section,
            "has a tokenizer for many languages. Save the model into a folder, with a tokenizer that has src_lang and tgt_lang",
        )
    return tokenizer


def _set_special_tokens(section: HuggingFace, tokenizer: Any) -> None:
    args = section.args
    for name in ("eos_token", "pad_token"):
        if (token := getattr(args, name)) is not None:
            if token not in tokenizer.get_vocab():
                advice = "; list it in added_tokens to add it" if section.task == CAUSAL else ""
                raise _wrong(f"args.{name}", f"{token!r} is no token of {section.model}{advice}")
            setattr(tokenizer, name, token)
    if section.task == CAUSAL and tokenizer.eos_token is None:
        raise _wrong(
            "args.eos_token", f"{section.model} has none, so name the token that ends a text"
        )
    if tokenizer.pad_token is None:
        if tokenizer.eos_token is None:
            raise _wrong("args.pad_token", f"{section.model} has none, so name one")
        tokenizer.pad_token = tokenizer.eos_token


def _template_named(name: str, tokenizer: Any) -> str:
    source = named_templates(tokenizer).get(name) or template_named(name)
    if source is None:
        raise _wrong(
            "args.chat_template",
            f"there is no template {name!r}. {known_names(name)}. Leave it out to use the model's own, or name a model "
            "that has it in chat_template_path",
        )
    return source


def _take_template_at(place: str, tokenizer: Any) -> None:
    """Load the chat template from a file or model. As in SFTTrainer, also copy a model's added tokens and EOS."""
    field, path = "args.chat_template_path", Path(place).expanduser()
    try:
        if path.is_absolute() and not path.is_dir():
            tokenizer.chat_template = path.read_text("utf-8")
            return
        name, _, revision = (str(path), "", "") if path.is_absolute() else place.partition("@")
        donor: Any = transformers.AutoTokenizer.from_pretrained(
            name, revision=revision or None, trust_remote_code=False
        )
    except (OSError, ValueError, TypeError, ImportError) as error:
        raise _wrong(field, f"cannot be read on this node: {error}".rstrip(".")) from None
    if (source := named_templates(donor).get("default")) is None:
        raise _wrong(field, f"{place} has no chat template; name its instruction-tuned version")
    known = tokenizer.get_vocab()
    added = donor.added_tokens_decoder.values()
    tokenizer.add_tokens([token for token in added if token.content not in known])
    tokenizer.chat_template, tokenizer.eos_token = source, donor.eos_token or tokenizer.eos_token


def _wrong(name: str, why: str) -> InvalidSpec:
    return InvalidSpec(f"huggingface.{name}: {why}.", field=f"huggingface.{name}")
