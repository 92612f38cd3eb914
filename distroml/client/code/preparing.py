"""Packaging of the tokenizer, chat template and transform code for a job that prepares a dataset."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from distroml.client.code.package import Package, pack
from distroml.errors import UNDECODABLE, InvalidSpec
from distroml.model import trees
from distroml.model.trees import is_within

Place = str | os.PathLike[str]

TOKENIZER: Final = "distroml-tokenizer.json"
CHAT: Final = "distroml-chat.json"
"""The path of the chat settings in the job's code. ``TOKENIZER`` is that of the tokenizer."""


class PreparationInputs(NamedTuple):
    """The package to upload for a dataset preparation, and the settings derived from it."""

    package: Package | None
    tokenizer: str | None = None
    """The tokenizer's path in the package."""
    eos: str | None = None
    """The end-of-sequence token from the tokenizer's configuration."""
    notes: Sequence[str] = ()
    chat: str | None = None
    """The path of the chat template and the special tokens in the package."""


def packed(
    tokenizer: Place | None,
    transform: str | None,
    code: Place | None,
    to: Place | None,
    *,
    chat: bool = False,
    chat_template: Place | None = None,
) -> PreparationInputs:
    """Pack the tokenizer, chat settings and transform code for a dataset preparation.

    ``to`` is the output directory, which is excluded from the code. Unless ``code`` is given, a transform whose module
    is not in the current directory is assumed to be installed on the nodes.

    Raises:
        InvalidSpec: the options conflict, a file cannot be read, or the code is over a limit.
    """
    if code is not None and transform is None:
        raise InvalidSpec("code has no effect without a transform.", field="code")
    chat = chat or chat_template is not None
    if chat and tokenizer is None:
        raise InvalidSpec("Chats need a tokenizer; name its directory.", field="tokenizer")
    if code is None and transform is not None and _is_here(transform):
        code = "."
    # The code's hash identifies the preparation, so omit .git: committing the same files must not change it.
    package = None if code is None else _without(pack(code, with_git=False), to)
    notes = package.notes() if package else []
    if tokenizer is None:
        return PreparationInputs(package, notes=notes)
    path = Path(tokenizer).expanduser()
    path = path / "tokenizer.json" if path.is_dir() else path
    package = (package or Package()).adding({TOKENIZER: _read(path)})
    if chat:
        # Imported late, since every command loads this module.
        from distroml.client.code.chat_settings import chat_settings

        package = package.adding({CHAT: chat_settings(path.parent, chat_template)})
        return PreparationInputs(package, TOKENIZER, notes=notes, chat=CHAT)
    return PreparationInputs(package, TOKENIZER, _end_token(path), notes)


def _without(package: Package, to: Place | None) -> Package:
    """Return the package without the output directory ``to``.

    Output of an earlier attempt would change the code's hash, so a retry would count as a different preparation.
    """
    if to is None:
        return package
    output = package.path_of(os.path.realpath(os.path.expanduser(to)))
    if output is None:
        return package
    entries = (entry for entry in package.tree.entries if not is_within(entry.path, output))
    return replace(package, tree=trees.tree_of(entries))


def _is_here(transform: str) -> bool:
    top = transform.partition(":")[0].partition(".")[0]
    return os.path.isfile(f"{top}.py") or os.path.isdir(top)


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(trees.MAX_CODE_BYTES)
    except OSError as error:
        raise InvalidSpec(
            f"tokenizer: {path} cannot be read: {error.strerror}. Name a tokenizer.json on this machine.",
            field="tokenizer",
        ) from None
    if not data.lstrip().startswith(b"{"):
        raise InvalidSpec(
            f"tokenizer: {path} is not JSON. Name a tokenizer.json, as the libraries tokenizers and transformers save it.",
            field="tokenizer",
        )
    return data


def _end_token(tokenizer: Path) -> str | None:
    """Return the ``eos_token`` from the ``tokenizer_config.json`` next to a ``tokenizer.json``, if any."""
    token = None
    with contextlib.suppress(OSError, LookupError, TypeError, *UNDECODABLE):
        if tokenizer.name == "tokenizer.json":
            token = json.loads(tokenizer.with_name("tokenizer_config.json").read_bytes())[
                "eos_token"
            ]
            token = token if isinstance(token, str) else token["content"]
    return token if isinstance(token, str) else None
