"""Splits a launcher's arguments into its own options and the command that follows them, as argparse does."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from distroml.common.text.suggestions import meant
from distroml.errors import InvalidSpec


class Given(NamedTuple):
    """The raw value of a launcher's option, and its source."""

    text: str
    """The value as a string, which is ``1`` for a flag on the command line."""
    source: str
    """The option as it was typed, or the name of the variable that has set it."""


def split_options(
    arguments: Sequence[str],
    takes_value: Mapping[str, bool],
    program: str,
    *,
    unabbreviated: Collection[str] = (),
) -> tuple[list[tuple[str, Given]], list[str]]:
    """Return a launcher's leading options with their full names, in order, and the remaining arguments.

    An option may have ``_`` for ``-``, and may be shortened to any unambiguous prefix. A ``--`` ends the options.

    Args:
        takes_value: map from each known option, such as ``--nnodes`` or ``-m``, to whether it takes a value.
        program: the launcher's name, for error messages.
        unabbreviated: the options that must be spelled out.

    Raises:
        InvalidSpec: an option is unknown or ambiguous, its value is missing, or a flag has a value.
    """
    options, rest = [], list(arguments)
    while rest and rest[0].startswith("-") and (word := rest.pop(0)) != "--":
        typed, equals, value = word.partition("=")
        if not word.startswith("--") and len(typed) > 2 and word[:2] in takes_value:
            if takes_value[word[:2]]:  # such as -r3
                typed, equals, value = word[:2], "=", word[2:]
            else:  # such as -mr3
                typed, equals, rest = word[:2], "", [f"-{word[2:]}", *rest]
        name = _full_name(typed, takes_value, unabbreviated, program)
        if equals and not takes_value[name]:
            raise InvalidSpec(f"{typed} of {program} takes no value.")
        if takes_value[name] and not equals:
            if not rest or (rest[0].startswith("--") and " " not in rest[0]):
                raise InvalidSpec(f"{typed} of {program} needs a value.")
            value = rest.pop(0)
        options.append((name, Given(value if takes_value[name] else "1", typed)))
    return options, rest


def _full_name(
    typed: str, known: Collection[str], unabbreviated: Collection[str], program: str
) -> str:
    name = typed.replace("_", "-")
    if name in known:
        return name
    matches = [
        option for option in known if option.startswith(name) and option not in unabbreviated
    ]
    if len(matches) > 1:
        raise InvalidSpec(f"{typed} of {program} could be {' or '.join(matches)}; spell it out.")
    if not matches:
        raise InvalidSpec(
            f"{typed} is not an option of {program} that is known here{meant(name, known)}. Leave it out, or set the variable "
            "that it stands for; options of the script go after its name."
        )
    return matches[0]
