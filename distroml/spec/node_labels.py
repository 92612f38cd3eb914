"""Node labels, and the placement constraints that use them: Kubernetes-style selectors and topology."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.errors import ConfigError, InvalidSpec

NAME_LABEL: Final = "node"
"""The label that every node has, with the node's name as its value."""
NODE_RANK_LABEL: Final = "distroml-run/node-rank"
"""The label with a launcher's ``--node-rank``. A generation never has two nodes with the same one."""
MAX_LABELS: Final = 32
MAX_SELECTOR_CHARACTERS: Final = 4096

Table = dict[str, str | bool | int]
"""Labels as a mapping. Values may be numbers or booleans, because YAML and TOML parse unquoted words that way."""
Selector = Annotated[
    Annotated[str, Meta(max_length=MAX_SELECTOR_CHARACTERS)]
    | Annotated[Table, Meta(max_length=MAX_LABELS)],
    Meta(
        description="the labels that its nodes must have, as a table or as in "
        "'gpu=a100,zone in (a,b),disk!=hdd,ssd,!spot,cores>16'; the label node is a node's name"
    ),
]

_WORD: Final = r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
_NAME: Final = rf"(?:[a-z0-9][a-z0-9.-]{{0,252}}/)?{_WORD}"
_RULE: Final = "names and values have up to 63 letters, digits, '.', '_' and '-'"
_VALUE: Final = r"[A-Za-z0-9._:\[\]-]{0,255}"
"""The pattern of a selector's value. It is wider than a label's, because a node's name may be an address."""
_COMMA: Final = re.compile(r",(?![^()]*\))")
_PRESENCE: Final = re.compile(rf"(!?)\s*({_NAME})")
_EQUALITY: Final = re.compile(rf"({_NAME})\s*(!=|==?)\s*({_VALUE})")
_SET: Final = re.compile(rf"({_NAME})\s+(in|notin)\s*\(([^()]*)\)")
_BOUND: Final = re.compile(rf"({_NAME})\s*([<>])\s*([0-9]{{1,18}})")


class Topology(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Placement of the workers by the node labels zone, rack and switch."""

    pack: Annotated[
        str | None,
        Meta(description="zone, rack or switch: the workers are in as few of these as possible"),
    ] = None
    spread: Annotated[
        str | None,
        Meta(description="zone, rack or switch: the workers are spread evenly over these"),
    ] = None
    required: Annotated[
        bool,
        Meta(
            description="whether the job waits until all workers fit in one domain (pack), or no domain has more than half of "
            "them (spread)"
        ),
    ] = False


def check_topology(asked: Topology, *, one_node: bool) -> None:
    """Raise ``InvalidSpec`` if a topology is contradictory, or is required without ``pack`` or ``spread``."""
    if asked.required and asked.pack is None and asked.spread is None:
        field, problem = "required", "needs topology.pack or topology.spread, such as rack"
    elif asked.pack is not None and asked.spread in (asked.pack, "zone"):
        field = "spread"
        problem = f"is {asked.spread}, but topology.pack is {asked.pack}; spread over something smaller, or leave one out"
    elif asked.spread is not None and one_node:
        field = "spread"
        problem = (
            "needs several nodes, but the job is for one: resources.one_node is true, as with --nodes 1, --standalone, "
            "or torchrun without --nnodes"
        )
    else:
        return
    raise InvalidSpec(f"topology.{field} {problem}.", field=f"topology.{field}")


class Term(Struct, frozen=True, gc=False):
    """One condition of a selector."""

    text: str
    name: str
    test: Literal["in", "notin", "<", ">"]
    values: tuple[str, ...] | None
    """The values to compare with, or None to test only for the label's presence."""

    def holds(self, labels: Mapping[str, str]) -> bool:
        """Return whether ``labels`` satisfy this condition.

        As in Kubernetes, a missing label satisfies ``!=`` and ``notin``.
        """
        value = labels.get(self.name)
        if self.test in ("in", "notin"):
            has = value is not None and (self.values is None or value in self.values)
            return has == (self.test == "in")
        if value is None or not value.isdecimal() or not self.values:
            return False
        bound = int(self.values[0])
        return int(value) > bound if self.test == ">" else int(value) < bound


def selector_text(selector: str | Table) -> str:
    """Return a selector in its one-line string form."""
    if isinstance(selector, str):
        return selector
    return ",".join(f"{name}={value}" for name, value in _as_text(selector).items())


def check_selector(selector: str | Table) -> None:
    """Raise ``InvalidSpec`` if a node selector is malformed."""
    if isinstance(selector, str):
        terms_of(selector)
        return
    for name, value in _as_text(selector).items():
        if not re.fullmatch(_NAME, name) or not re.fullmatch(_VALUE, value):
            raise _malformed(f"{name}: {value}")


@functools.lru_cache(maxsize=1024)
def terms_of(selector: str) -> tuple[Term, ...]:
    """Parse a node selector into its conditions, all of which must hold.

    Raises:
        InvalidSpec: a condition is malformed.
    """
    return tuple(_term(part.strip()) for part in _COMMA.split(selector)) if selector.strip() else ()


def parse_labels(given: str | Table) -> dict[str, str]:
    """Parse a node's labels from ``NAME=VALUE,NAME,...`` or from a mapping.

    Raises:
        ConfigError: a label is malformed, reserved or repeated, or there are too many.
    """
    if isinstance(given, str):
        parts = (part.partition("=") for part in given.split(",") if part.strip())
        pairs = [(name.strip(), value.strip()) for name, _, value in parts]
    else:
        pairs = list(_as_text(given).items())
    labels: dict[str, str] = {}
    for name, value in pairs:
        if not re.fullmatch(_NAME, name) or not re.fullmatch(f"({_WORD})?", value):
            problem = f"is not a label; write NAME=VALUE,..., where {_RULE}"
        elif name == NAME_LABEL:
            problem = f"cannot be set: '{NAME_LABEL}' is always the node's name"
        elif name in labels:
            problem = "has a name that is given twice"
        elif len(labels) == MAX_LABELS:
            problem = f"is one more than the {MAX_LABELS} that a node may have"
        else:
            labels[name] = value
            continue
        raise ConfigError(f"labels: {f'{name}={value}'[:100]!r} {problem}.", field="labels")
    return labels


def _as_text(table: Table) -> dict[str, str]:
    return {
        name: value if isinstance(value, str) else str(value).lower()
        for name, value in table.items()
    }


def _term(text: str) -> Term:
    if match := _PRESENCE.fullmatch(text):
        return Term(text, match[2], "notin" if match[1] else "in", None)
    if match := _EQUALITY.fullmatch(text):
        return Term(text, match[1], "notin" if match[2] == "!=" else "in", (match[3],))
    if match := _BOUND.fullmatch(text):
        return Term(text, match[1], "<" if match[2] == "<" else ">", (match[3],))
    if match := _SET.fullmatch(text):
        values = tuple(value.strip() for value in match[3].split(","))
        if all(value and re.fullmatch(_VALUE, value) for value in values):
            return Term(text, match[1], "in" if match[2] == "in" else "notin", values)
    raise _malformed(text)


def _malformed(text: str) -> InvalidSpec:
    return InvalidSpec(
        f"node_selector: {text[:100]!r} is not a condition. Write NAME=VALUE, NAME!=VALUE, 'NAME in (A,B)', "
        f"'NAME notin (A,B)', NAME, !NAME, NAME>NUMBER or NAME<NUMBER, with commas between them; {_RULE}.",
        field="node_selector",
    )
