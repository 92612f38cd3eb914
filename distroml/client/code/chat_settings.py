"""Loading of a tokenizer's chat templates and special tokens, as saved by different versions of Transformers."""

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
    """Build a minimal ``tokenizer_config.json`` with a tokenizer's chat templates and special tokens.

    Other settings are omitted, so that they do not change the identity of a dataset preparation.

    Args:
        chosen: a template file, or the name of a template in ``directory`` or of a well-known template.

    Raises:
        InvalidSpec: there is no such template, or a file cannot be read.
    """
    config = _document(directory / "tokenizer_config.json")
    if _ADDED not in config:  # saved by an older version of Transformers
        config |= _document(directory / "special_tokens_map.json")
    if isinstance(extra := config.get("extra_special_tokens"), dict):
        config |= extra
    tokens = {
        key: value for key, value in config.items() if key.endswith("_token") or key == _ADDED
    }
    named = _chosen(directory, config, chosen)
    templates = [{"name": name, "template": text} for name, text in sorted(named.items())]
    return json.dumps(tokens | {_TEMPLATE: templates}, sort_keys=True).encode()


def _chosen(
    directory: Path, config: dict[str, Any], chosen: str | os.PathLike[str] | None
) -> dict[str, str]:
    """Return the sources of the selected chat templates by name. One of them is named "default".

    ``chosen`` is the template file or name that the user gave, if any.
    """
    if chosen is not None and (path := Path(chosen).expanduser()).is_file():
        if path.suffix != ".json":
            return {"default": _text(path)}
        directory, templates, chosen = path, _named(_document(path), path), None
    else:
        templates = _saved_in(directory, config)
    names = ", ".join(sorted(templates)) or "none"
    if chosen is not None:
        name = os.fspath(chosen)
        if (source := templates[name] if name in templates else template_named(name)) is None:
            raise _refusal(
                f"{name!r} is neither a file nor one of the tokenizer's (it has: {names}). {known_names(name)}"
            )
        return {"default": source}
    if not templates:
        raise _refusal(
            f"{directory} has no chat template, as is usual for a base model. Name the tokenizer of its instruction-tuned "
            "version, or a Jinja file with --chat-template"
        )
    if "default" not in templates:
        raise _refusal(f"{directory} has no default template. Give --chat-template one of: {names}")
    return templates


def _saved_in(directory: Path, config: dict[str, Any]) -> dict[str, str]:
    files = {path.stem: path for path in directory.glob("additional_chat_templates/*.jinja")}
    if (default := directory / "chat_template.jinja").is_file():
        files["default"] = default
    return (
        {name: _text(path) for name, path in files.items()}
        or _named(config, directory / "tokenizer_config.json")
        or _named(_document(legacy := directory / "chat_template.json"), legacy)
    )


def _named(document: dict[str, Any], path: Path) -> dict[str, str]:
    match templates := document.get(_TEMPLATE) or {}:
        case str():
            return {"default": templates}
        case list() if all(isinstance(entry, dict) and "name" in entry for entry in templates):
            templates = {str(entry["name"]): entry.get("template") for entry in templates}
    if not isinstance(templates, dict) or not all(
        isinstance(value, str) for value in (*templates, *templates.values())
    ):
        raise _refusal(f"in {path} it must be a text, or a list of objects with name and template")
    return templates


def _document(path: Path) -> dict[str, Any]:
    """Parse a file that holds a JSON object. Returns an empty dictionary if the file is missing."""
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
