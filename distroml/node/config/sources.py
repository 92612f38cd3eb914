"""Reads node settings from flags, ``DISTROML_*`` variables and a TOML file, in that priority.

Values from every source are parsed leniently, for example by stripping an env file's quotes.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from distroml.common.decoders import convert
from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable, decode
from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import field_types, meant, unknown_field
from distroml.common.text.values import expanded, read_as, unwrapped
from distroml.errors import ConfigError
from distroml.node.config.settings import ENV_PREFIX, OTHER_VARIABLES, NodeSettings, build_parser
from distroml.runtime.workspace.secrets import without_secrets

_PATHS = frozenset(
    (
        "data_dir",
        "store_dir",
        "data_cache_dir",
        "secrets_dir",
        "script_dir",
        "restore",
        "notice_file",
        "ecs_log_dir",
        "s3_credentials_file",
        "cluster_key_file",
        "tls_cert",
        "tls_key",
        "tls_ca",
        "https_cert",
        "https_key",
        "oidc_ca",
        "admin_token_file",
        "database_password_file",
    )
)
JSON_FORMATS = ("json", "ecs")
_ENVIRONMENT = "environment"
_COMMENT = re.compile(r"\s#\s")
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+://")
_FOR_A_SHELL = re.compile(r"\$[({]|`")
_LEVELS = {"warn": "warning"}
_TYPES = dict(field_types(NodeSettings))
_DEFAULTS = {field.name: field.default for field in msgspec.structs.fields(NodeSettings)}


def read(argv: Sequence[str], environ: Mapping[str, str]) -> NodeSettings:
    """Merge the settings from flags, variables and the file, checking their types and ranges.

    Raises:
        ConfigError: a setting is unknown or malformed. The message names its source.
        SystemExit: ``--help`` or ``--version`` was passed, or a flag is unknown (exit code 2).
    """
    flags = vars(build_parser().parse_args(argv))
    variables = _variables(environ)
    named = variables.pop("config", "")
    file = path_of(flags.pop("config") or named, "config", environ)
    merged: dict[str, Any] = {}
    for source, values in (
        (f"file {file}", _from_file(Path(file)) if file else {}),
        (_ENVIRONMENT, variables),
        ("flags", {name: value for name, value in flags.items() if value is not None}),
    ):
        parsed = _parse_values(source, values, environ)
        _check_types(source, parsed)
        merged.update(parsed)
    return convert(merged, NodeSettings, strict=False)


def early_log_format(argv: Sequence[str], environ: Mapping[str, str]) -> str:
    """Read only ``log_format``, unvalidated, so that config errors can be logged in that format."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in ("--log-format", "--config"):
        parser.add_argument(flag, nargs="?")
    flags, variables = parser.parse_known_args(argv)[0], _variables(environ)
    chosen = unwrapped(flags.log_format or "") or unwrapped(variables.get("log_format", ""))
    with contextlib.suppress(ConfigError):  # ``read`` reports it
        file = path_of(flags.config or variables.get("config", ""), "config", environ)
        if not chosen and os.path.isfile(file):  # a pipe can be read only once
            chosen = unwrapped(str(_from_file(Path(file)).get("log_format")))
    return chosen.lower()


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return a warning for each ``DISTROML_*`` variable without effect, suggesting a likely fix."""
    known = {ENV_PREFIX + name.upper() for name in NodeSettings.__struct_fields__}
    warnings = []
    for key in sorted(without_secrets(environ)):
        name = _plain_name(key)
        if name != key and name in environ and name in known:
            warnings.append(f"variable {key} has no effect, because {name} is set too")
        elif name.startswith(ENV_PREFIX) and name not in known and key not in OTHER_VARIABLES:
            warnings.append(
                f"variable {key} is not a setting and has no effect{meant(name, known)}"
            )
    return warnings


def path_of(text: str, field: str, environ: Mapping[str, str]) -> str:
    """Parse a path setting by removing quotes and expanding ``$NAME`` variables.

    A path that exists exactly as written is taken literally: it may hold this node's data.

    Raises:
        ConfigError: the path uses an unset variable or other shell syntax, is a URL, or has stray characters.
    """
    if text and os.path.lexists(os.path.expanduser(text)):
        return text
    plain = unwrapped(text)
    problem = lookalike(plain[:1] + plain[-1:])
    if plain.startswith(("'", '"')):
        problem = " It has an unterminated quote."
    elif _COMMENT.search(plain):
        problem = " It ends in a comment, which env files cannot have after a value."
    elif _URL.match(plain):
        problem = " It is a URL; write a path on this machine. Other stores are named by jobs, in checkpointing.store."
    if problem:
        raise ConfigError(f"{field} {plain!r} is not a path.{problem}", field=field)
    try:
        path = expanded(plain, environ)
    except Unreadable as error:
        raise ConfigError(f"{field}: {error}.", field=field) from None
    if _FOR_A_SHELL.search(path):
        raise ConfigError(
            f"{field} {plain!r} contains syntax that only a shell expands; write the path itself. $NAME and ${{NAME}} may be in it.",
            field=field,
        )
    return path


def _from_file(path: Path) -> dict[str, Any]:
    try:
        return documents.parse(decode(path.read_bytes()), "toml", may_be_empty=True)
    except OSError as error:
        raise ConfigError(f"config file {path} cannot be read: {error.strerror}.") from None
    except Unreadable as error:
        reason = str(error).rstrip(".")
        raise ConfigError(f"config file {path}: {reason}.", field=error.field) from None


def _variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the values of ``DISTROML_*`` variables, keyed by setting name.

    Case is ignored after the prefix. If several spellings are set, the uppercase one wins.
    """
    names = {
        _plain_name(key): key for key in sorted(environ, key=lambda key: key == _plain_name(key))
    }
    variable_names = {
        name: ENV_PREFIX + name.upper() for name in (*NodeSettings.__struct_fields__, "config")
    }
    return {name: environ[names[key]] for name, key in variable_names.items() if key in names}


def _plain_name(variable: str) -> str:
    """Strip and uppercase the name of a ``DISTROML_*`` variable. Return other names unchanged.

    An env file that was saved with a byte-order mark has it in the name of its first variable.
    """
    name = variable.strip("\ufeff \t")
    return name.upper() if name.startswith(ENV_PREFIX) else variable


def _parse_values(
    source: str, values: Mapping[str, Any], environ: Mapping[str, str]
) -> dict[str, Any]:
    """Convert text values to their settings' types, dropping empty ones that mean "not set"."""
    parsed: dict[str, Any] = {}
    for name, value in values.items():
        kind = _TYPES.get(name)
        is_quoted = name == "cluster_id" and source != _ENVIRONMENT  # must match on all nodes
        if kind is None or not isinstance(value, str) or is_quoted:
            parsed[name] = value
            continue
        if name in _PATHS:
            converted: Any = path_of(value, name, environ)
        else:
            converted = _typed(source, name, unwrapped(value), kind)
        # An empty flag clears the file's value.
        if converted != "" or (_DEFAULTS[name] == "" and source != _ENVIRONMENT):
            parsed[name] = converted
    return parsed


def _typed(source: str, name: str, text: str, kind: type) -> bool | int | float | str:
    if name == "log_format":
        return text.lower()
    if name == "log_level":
        return _LEVELS.get(text.lower(), text.lower())
    try:
        return read_as(text, kind)
    except Unreadable as error:
        raise ConfigError(f"{source}: {name}: {error}.", field=name) from None


def _check_types(source: str, values: dict[str, Any]) -> None:
    """Type-check the values of one source, raising a ConfigError that names the source."""
    try:
        convert(values, NodeSettings, strict=False)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$.")
        field = where.rstrip("`") or None
        unknown = unknown_field(text)
        if unknown is not None:
            suggestion = meant(unknown.removeprefix(ENV_PREFIX), NodeSettings.__struct_fields__)
            text = f"'{unknown}' is not a setting{suggestion}"
        value = values.get(field or "")
        if isinstance(value, str | int | float):
            text += f"; {value!r} was given"
        cause = lookalike(unknown or str(value))
        raise ConfigError(
            f"{source}: {field + ': ' if field else ''}{text}.{cause}", field=field
        ) from None
