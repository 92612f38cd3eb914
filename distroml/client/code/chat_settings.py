"""A tokenizer's chat templates and special tokens, from the files in which versions of transformers have saved them."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Final

from distroml.common.text.decoding import decode
from distroml.errors import UNDECODABLE, InvalidSpec
from distroml.model import trees
from distroml.spec.frameworks.chat_templates import known_names, template_named

_TEMPLATE: Final = "chat_template"
_ADDED: Final = "added_tokens_decoder"


def chat_settings(directory: Path, chosen: str | os.PathLike[str] | None) -> bytes:
    """One ``tokenizer_config.json`` with all that chats need, and nothing else that would make it another preparation.

    Args:
        chosen: a file with a template, or the name of one in ``directory`` or of a well-known one.

    Raises:
        InvalidSpec: there is no such template, or a file cannot be read.
    """
    config = _document(directory / "tokenizer_config.json")
    if _ADDED not in config:  # older versions
        config |= _document(directory / "special_tokens_map.json")
    if isinstance(extra := config.get("extra_special_tokens"), dict):
        config |= extra
    kept = {key: one for key, one in config.items() if key.endswith("_token") or key == _ADDED}
    named = _chosen(directory, config, chosen)
    templates = [{"name": name, "template": text} for name, text in sorted(named.items())]
    return json.dumps(kept | {_TEMPLATE: templates}, sort_keys=True).encode()


def _chosen(
    directory: Path, config: dict[str, Any], chosen: str | os.PathLike[str] | None
) -> dict[str, str]:
    if chosen is not None and (path := Path(chosen).expanduser()).is_file():
        if path.suffix != ".json":
            return {"default": _text(path)}
        directory, found, chosen = path, _named(_document(path), path), None
    else:
        found = _saved_in(directory, config)
    names = ", ".join(sorted(found)) or "none"
    if chosen is not None:
        name = os.fspath(chosen)
        if (source := found[name] if name in found else template_named(name)) is None:
            raise _refusal(
                f"{name!r} is neither a file nor one of the tokenizer's (it has: {names}). {known_names(name)}"
            )
        return {"default": source}
    if not found:
        raise _refusal(
            f"{directory} has no chat template, as is usual for a base model. Name the tokenizer of its instruction-tuned "
            "version, or a Jinja file with --chat-template"
        )
    if "default" not in found:
        raise _refusal(f"{directory} has no default template. Give --chat-template one of: {names}")
    return found


def _saved_in(directory: Path, config: dict[str, Any]) -> dict[str, str]:
    files = {one.stem: one for one in directory.glob("additional_chat_templates/*.jinja")}
    if (default := directory / "chat_template.jinja").is_file():
        files["default"] = default
    return (
        {name: _text(path) for name, path in files.items()}
        or _named(config, directory / "tokenizer_config.json")
        or _named(_document(legacy := directory / "chat_template.json"), legacy)
    )


def _named(document: dict[str, Any], path: Path) -> dict[str, str]:
    match found := document.get(_TEMPLATE) or {}:
        case str():
            return {"default": found}
        case list() if all(isinstance(one, dict) and "name" in one for one in found):
            found = {str(one["name"]): one.get("template") for one in found}
    if not isinstance(found, dict) or not all(
        isinstance(one, str) for one in (*found, *found.values())
    ):
        raise _refusal(f"in {path} it must be a text, or a list of objects with name and template")
    return found


def _document(path: Path) -> dict[str, Any]:
    """Empty if there is no such file."""
    text = _text(path) if path.exists() else "{}"
    try:
        document = json.loads(text)
    except UNDECODABLE as error:
        raise _refusal(f"{path} is not JSON: {error}") from None
    if not isinstance(document, dict):
        raise _refusal(f"{path} must hold a JSON object")
    return document


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return decode(file.read(trees.MAX_CODE_BYTES))
    except (OSError, ValueError) as error:
        raise _refusal(f"{path} cannot be read: {getattr(error, 'strerror', error)}") from None


def _refusal(why: str) -> InvalidSpec:
    return InvalidSpec(f"chat_template: {why}.", field=_TEMPLATE)
