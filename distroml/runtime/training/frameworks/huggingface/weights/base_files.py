"""Files of the pretrained model that only exports need, such as image processor settings.

Transformers 5 also saves a tokenizer without the files that it was made from, which converters such as llama.cpp's read.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from distroml.spec.frameworks.chat_templates import TOKENIZER_DEFAULT
from distroml.spec.frameworks.huggingface_section import Arguments

PREFIX: Final = "original/"
"""The name prefix of the pretrained model's original files in the training state."""
CONFIG: Final = "config.json"
WEIGHTS_DIGEST: Final = "weights.sha256"
"""Files that identify a multimodal base when only its language model is trained. They are not exported."""
MAX_FILE_BYTES: Final = 64 * 2**20
"""The size above which a file is assumed not to be a vocabulary and is skipped."""

_SPECIAL_TOKENS: Final = "special_tokens_map.json"
_ADDED_TOKENS: Final = "added_tokens.json"
_PROCESSOR: Final = "processor_config.json"
_PROCESSOR_TEMPLATE: Final = "chat_template.json"
_OF_MISTRAL: Final = ("tekken.json", "tokenizer.model.v")
_PATTERNS: Final = (
    f"*{_PROCESSOR}", "audio_tokenizer_config.json", _PROCESSOR_TEMPLATE, _SPECIAL_TOKENS, _ADDED_TOKENS, "*.model",
    "tokenizer.model.v*", "*.spm", "*.codes", "*.tiktoken", "tekken.json", "*vocab*.json", "vocab.txt", "merges.txt",
)  # fmt: skip


def read(folder: Path) -> dict[str, bytes]:
    """Return the contents of the processor and vocabulary files in a model directory, by name."""
    paths = sorted({path for pattern in _PATTERNS for path in folder.glob(pattern)})
    return {
        path.name: path.read_bytes()
        for path in paths
        if path.is_file() and os.access(path, os.R_OK) and path.stat().st_size <= MAX_FILE_BYTES
    }


def split(files: Mapping[str, bytes]) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Split a training state's files into those that the job generated and the pretrained model's originals."""
    own = {name: data for name, data in files.items() if not name.startswith(PREFIX)}
    originals = {name.removeprefix(PREFIX): files[name] for name in files if name not in own}
    return own, originals


def completed(
    own: Mapping[str, bytes], originals: Mapping[str, bytes], args: Arguments
) -> dict[str, bytes]:
    """Merge the original files into a job's files, dropping whatever would override its tokens or template."""
    added = {name: data for name, data in originals.items() if name != WEIGHTS_DIGEST}
    has_own_template = args.chat_template_path or args.chat_template not in (
        None,
        TOKENIZER_DEFAULT,
    )
    if has_own_template or args.added_tokens or args.eos_token:
        # Loaders that find these use mistral-common, which has fixed tokens and its own format of chats.
        added = {name: data for name, data in added.items() if not name.startswith(_OF_MISTRAL)}
    # A processor prefers that file to the tokenizer's template, and refuses it beside additional ones.
    if has_own_template or any(name.startswith("additional_chat_templates/") for name in own):
        added.pop(_PROCESSOR_TEMPLATE, None)
    if has_own_template and _PROCESSOR in added:
        settings = json.loads(added[_PROCESSOR])
        settings.pop("chat_template", None)
        added[_PROCESSOR] = json.dumps(settings, indent=2).encode()
    if _SPECIAL_TOKENS in added:
        tokenizer = json.loads(own["tokenizer_config.json"])
        tokens = {
            name: tokenizer[name] for name in ("eos_token", "pad_token") if tokenizer.get(name)
        }
        added[_SPECIAL_TOKENS] = json.dumps(
            json.loads(added[_SPECIAL_TOKENS]) | tokens, indent=2
        ).encode()
    may_add_tokens = args.added_tokens or args.chat_template_path
    if may_add_tokens and _ADDED_TOKENS in added and "tokenizer.json" in own:
        entries = json.loads(own["tokenizer.json"])["added_tokens"]
        ids = {entry["content"]: entry["id"] for entry in entries}
        added[_ADDED_TOKENS] = json.dumps(ids, indent=2).encode()
    return added | dict(own)
