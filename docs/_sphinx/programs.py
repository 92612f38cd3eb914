"""The references of commands, job fields, hooks, causes and node settings, from their sources."""

from __future__ import annotations

import inspect
import re
from collections import defaultdict
from collections.abc import Iterator

from cyclopts import App, Argument

from distroml.cli.commands.specdoc import _fields, _options
from distroml.cli.main import app
from distroml.launcher.help_text import HELP
from distroml.model.jobs.evidence.causes import CAUSES, REFUSALS
from distroml.model.layout.obstacles import GROUPS, entries_of
from distroml.node.config.settings import build_parser
from distroml.runtime.script.inside.injected.hooks.table import FEATURES
from docs._sphinx.markdown import code, docstring, escaped, table


def commands() -> Iterator[str]:
    yield "## Global options"
    yield _options_table(_arguments(app.meta))
    yield from _commands(app, "distroml", level=2)


def job_fields() -> Iterator[str]:
    sections: defaultdict[str, list[tuple[str, ...]]] = defaultdict(list)
    for path, kind, default, limits, meaning in _fields():
        parent, dot, _ = path.partition(".")
        row = (code(path), kind, code(default), limits, escaped(meaning))
        sections[code(parent) if dot else "Top level"].append(row)
    for path, kind, default, limits, owner in _options():
        sections[f"Options of the {owner}"].append((code(path), kind, code(default), limits, ""))
    for heading, rows in sections.items():
        yield f"## {heading}"
        yield table(("field", "type", "default", "range", "meaning"), rows)


def hooks() -> Iterator[str]:
    """Yield a section for each feature of the table of hooks."""
    for name, feature in FEATURES.items():
        needs = " and ".join(map(code, feature.needs))
        yield f"### {name}"
        yield feature.purpose + (needs and f" It needs {needs}.")
        rows = ((role, ", ".join(map(code, targets))) for role, targets in feature.targets.items())
        yield table(("role", "targets"), [row for row in rows if row[1]])


def causes() -> Iterator[str]:
    """Yield the tables of the causes of failures and of the grounds for not restarting."""
    yield "## Causes"
    yield table(
        ("code", "what has happened", "restart by default", "advice"),
        (
            (code(name), escaped(cause.reason), cause.prospect.value, escaped(cause.advice))
            for name, cause in CAUSES.items()
        ),
    )
    yield "## Why no restart follows"
    yield table(
        ("refusal", "reason"),
        ((code(name), escaped(why.reason.format(limit="N"))) for name, why in REFUSALS.items()),
    )


def obstacles() -> Iterator[str]:
    """Yield a section for each group of the catalog of obstacles."""
    for group in GROUPS:
        title, _, consequence = (inspect.getdoc(group) or "").partition(".\n\n")
        yield f"## {title}"
        yield consequence
        rows = (
            (
                code(entry.code),
                _with_capitals(entry.reason) + (entry.when and f" ({entry.when})"),
                _with_capitals(entry.advice),
            )
            for entry in sorted(entries_of(group), key=lambda entry: (not entry.advice, entry.code))
        )
        yield table(("code", "when", "advice"), rows)


def _with_capitals(template: str) -> str:
    return escaped(re.sub(r"\{(\w+)\}", lambda detail: detail[1].upper(), template))


def launcher() -> Iterator[str]:
    """Yield the help text of ``distroml-run``."""
    yield f"```text\n{HELP}```"


def node_settings() -> Iterator[str]:
    parser = build_parser()
    yield escaped(parser.epilog or "")
    yield table(
        ("flag", "meaning"),
        (
            (code(flag.option_strings[-1]), escaped((flag.help or "").replace("%%", "%")))
            for flag in parser._actions
        ),
    )


def _commands(parent: App, path: str, level: int) -> Iterator[str]:
    for name in sorted(one for one in parent if not one.startswith("-")):
        command = parent[name]
        yield f"{'#' * level} {path} {name}"
        if command.default_command is None:
            yield docstring(command.help)
        else:
            arguments = _arguments(command)
            places = [_placeholder(one) for one in arguments if one.index is not None]
            yield f"```text\n{' '.join([path, name, '[OPTIONS]', *places])}\n```"
            text = inspect.getdoc(command.default_command) or command.help
            yield docstring(text.partition("\nArgs:")[0].strip())
            yield _options_table(arguments)
        yield from _commands(command, f"{path} {name}", level + 1)


def _arguments(command: App) -> list[Argument]:
    found = command.assemble_argument_collection(
        default_parameter=app.default_parameter, parse_docstring=True
    )
    return [one for one in found if one.parse and one.show]


def _placeholder(argument: Argument) -> str:
    name = argument.name.lstrip("-").upper()
    if argument.field_info.kind is argument.field_info.VAR_POSITIONAL:
        name += "..."
    return name if argument.required else f"[{name}]"


def _options_table(arguments: list[Argument]) -> str:
    return table(("option", "default", "meaning"), map(_option_row, arguments))


def _option_row(argument: Argument) -> tuple[str, str, str]:
    default = argument.field_info.default
    is_unset = default is argument.field_info.empty or default is None or default is False
    shown = "required" if argument.required else "" if is_unset or default == () else code(default)
    meaning = escaped(argument.parameter.help or "")
    if choices := argument.get_choices():
        meaning += f" One of {', '.join(map(code, choices))}."
    return ", ".join(map(code, argument.names)), shown, meaning
