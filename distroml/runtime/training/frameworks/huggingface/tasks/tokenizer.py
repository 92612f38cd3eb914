"""The tokenizer of a fine-tune, with the job's special tokens and chat template."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import transformers

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.weights.source import refusal
from distroml.spec.frameworks.fine_tunes.section import CAUSAL, SEQ2SEQ, HuggingFace


def load_tokenizer(section: HuggingFace, folder: Path) -> Any:
    """With the job's special tokens and chat template. Raises InvalidSpec."""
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
    args = section.args
    for name in ("eos_token", "pad_token"):
        if (token := getattr(args, name)) is not None:
            if token not in tokenizer.get_vocab():
                raise _wrong(f"args.{name}", f"{token!r} is no token of {section.model}")
            setattr(tokenizer, name, token)
    if section.task == CAUSAL and tokenizer.eos_token is None:
        raise _wrong(
            "args.eos_token", f"{section.model} has none, so name the token that ends a text"
        )
    if tokenizer.pad_token is None:
        if tokenizer.eos_token is None:
            raise _wrong("args.pad_token", f"{section.model} has none, so name one")
        tokenizer.pad_token = tokenizer.eos_token
    if args.chat_template_path is not None:
        try:
            tokenizer.chat_template = Path(args.chat_template_path).expanduser().read_text("utf-8")
        except (OSError, ValueError) as error:
            raise _wrong(
                "args.chat_template_path", f"cannot be read on this node: {error}"
            ) from None
    return tokenizer


def _wrong(name: str, why: str) -> InvalidSpec:
    return InvalidSpec(f"huggingface.{name}: {why}.", field=f"huggingface.{name}")
