"""What people type: commands with their arguments and options, exit codes, and the settings of a node."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from typing import Any, get_args, get_origin
from unittest import mock

import msgspec
from cyclopts import App

from distroml.cli.main import EPILOGUE, app
from distroml.local_cluster.demo.__main__ import main as demo
from distroml.node.config.settings import (
    ENV_PREFIX,
    OTHER_VARIABLES,
    NodeSettings,
    build_parser,
)
from distroml.node.config.sources import unknown_variables
from tests.compat.surface.documents import bare, inlined

_TYPES: dict[Any, str] = {bool: "boolean", int: "integer", float: "number", list: "array"}


def commands() -> dict[str, Any]:
    """Each command as a schema: its options are fields, and so are arguments, by their place; some may be given as both."""
    found = {"distroml": _arguments(app.meta)} | dict(_commands(app, "distroml"))
    node = _flags(build_parser())
    for name in NodeSettings.__struct_fields__:  # have a record of their own
        del node["properties"][_flag(name)]
    found |= {"distroml-node": node, "python -m distroml.demo": _flags(_parser_of(demo))}
    found["variables beside settings"] = {"enum": sorted(OTHER_VARIABLES)}
    found["exit codes of distroml"] = {"enum": _exit_codes(EPILOGUE)}
    found["exit codes of distroml-node"] = {"enum": _exit_codes(build_parser().epilog or "")}
    return found


def settings() -> dict[str, Any]:
    """Each setting of a node as its key in the file, with its flag and its variable."""
    schema, schemas = msgspec.json.schema_components([NodeSettings], ref_template="{name}")
    fields = bare(inlined(schema[0], schemas))["properties"]
    flags = _flags(build_parser())["properties"]
    for name, field in fields.items():
        variable = f"{ENV_PREFIX}{name.upper()}"
        if _flag(name) in flags:
            field["flag"] = _flag(name)
        if not unknown_variables({variable: ""}):
            field["variable"] = variable
    return dict(fields)


def _flag(setting: str) -> str:
    return f"--{setting.replace('_', '-')}"


def _commands(parent: App, path: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for name in parent:
        if name.startswith("-"):
            continue
        command = parent[name]
        if command.default_command is not None:
            yield f"{path} {name}", _arguments(command)
        yield from _commands(command, f"{path} {name}")


def _arguments(command: App) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    required: list[str] = []
    for one in command.assemble_argument_collection(default_parameter=app.default_parameter):
        if not one.parse or not one.show:
            continue
        field = _typed(one.hint)
        if choices := one.get_choices(force=True):
            field["enum"] = [*choices]
        if not one.required and one.field_info.default is not one.field_info.empty:
            field["default"] = msgspec.json.decode(msgspec.json.encode(one.field_info.default))
        options = [name for name in one.names if name.startswith("-")]
        place = [f"argument {one.index + 1}"] if one.index is not None else []
        fields |= dict.fromkeys(place + options, field)
        required += (options or place) if one.required else []
    return {"properties": fields, "required": required}


def _typed(hint: Any) -> dict[str, Any]:
    """The JSON type of what an option takes; texts and paths are strings."""
    kinds = [one for one in get_args(hint) if one is not type(None)] or [hint]
    kind = hint if get_origin(hint) is list else kinds[0]
    return {"type": _TYPES.get(get_origin(kind) or kind, "string")}


def _flags(parser: argparse.ArgumentParser) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for one in parser._actions:
        field: dict[str, Any] = {
            "type": "boolean" if one.nargs == 0 else _TYPES.get(one.type, "string")
        }
        if one.default not in (None, argparse.SUPPRESS):
            field["default"] = one.default
        fields |= dict.fromkeys(one.option_strings, field)
    return {"properties": fields, "required": []}


def _parser_of(program: Any) -> argparse.ArgumentParser:
    """The parser that a program makes for its options; it runs no further than that."""

    class Made(Exception):
        pass

    made: list[argparse.ArgumentParser] = []

    def parse_args(parser: argparse.ArgumentParser) -> None:
        made.append(parser)
        raise Made

    with mock.patch.object(argparse.ArgumentParser, "parse_args", parse_args):
        try:
            program()
        except Made:
            return made[0]
    raise AssertionError("it parses no options")


def _exit_codes(text: str) -> list[int]:
    """Return the exit codes in a help text, listed as ``  2  wrong usage`` or ``Exit codes: 0 after ..., 1 ...``."""
    _, _, listed = text.partition("Exit codes:")
    listed, _, _ = listed.partition("\n\n")
    return [int(code) for code in re.findall(r"(?:^|,) *(\d+) ", listed, re.MULTILINE)]
