"""Labels of nodes, and how jobs choose by them: selectors, which are written as in Kubernetes, and the topology. Pure."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.errors import ConfigError, InvalidSpec

NAME_LABEL: Final = "node"
"""Every node has it, with its name as the value."""
MAX_LABELS: Final = 32
MAX_SELECTOR_CHARACTERS: Final = 4096

Table = dict[str, str | bool | int]
"""Names with values. YAML and TOML make numbers and booleans of words that were meant as text."""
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
"""Wider than that of a label, since a node's name may be an address."""
_COMMA: Final = re.compile(r",(?![^()]*\))")
_PRESENCE: Final = re.compile(rf"(!?)\s*({_NAME})")
_EQUALITY: Final = re.compile(rf"({_NAME})\s*(!=|==?)\s*({_VALUE})")
_SET: Final = re.compile(rf"({_NAME})\s+(in|notin)\s*\(([^()]*)\)")
_BOUND: Final = re.compile(rf"({_NAME})\s*([<>])\s*([0-9]{{1,18}})")


class Topology(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Where the workers lie, by the labels zone, rack and switch of the nodes."""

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
            description="the job waits rather than be packed into more than one, or spread with more than half of its "
            "workers in one"
        ),
    ] = False


def check_topology(asked: Topology, *, one_node: bool) -> None:
    """Raises ``InvalidSpec`` if it cannot be met, or asks for nothing."""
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
    """None: any."""

    def holds(self, labels: Mapping[str, str]) -> bool:
        """As in Kubernetes, ``!=`` and ``notin`` hold for a node without the label."""
        value = labels.get(self.name)
        if self.test in ("in", "notin"):
            has = value is not None and (self.values is None or value in self.values)
            return has == (self.test == "in")
        if value is None or not value.isdecimal() or not self.values:
            return False
        bound = int(self.values[0])
        return int(value) > bound if self.test == ">" else int(value) < bound


def selector_text(selector: str | Table) -> str:
    """A selector as one line."""
    if isinstance(selector, str):
        return selector
    return ",".join(f"{name}={value}" for name, value in _as_text(selector).items())


def check_selector(selector: str | Table) -> None:
    """Raises ``InvalidSpec`` if it is malformed."""
    if isinstance(selector, str):
        terms_of(selector)
        return
    for name, value in _as_text(selector).items():
        if not re.fullmatch(_NAME, name) or not re.fullmatch(_VALUE, value):
            raise _malformed(f"{name}: {value}")


@functools.lru_cache(maxsize=1024)
def terms_of(selector: str) -> tuple[Term, ...]:
    """The conditions of a selector, which must all hold.

    Raises:
        InvalidSpec: one is malformed; quotes it.
    """
    return tuple(_term(one.strip()) for one in _COMMA.split(selector)) if selector.strip() else ()


def parse_labels(given: str | Table) -> dict[str, str]:
    """A node's labels, from ``NAME=VALUE,NAME,...`` or a table.

    Raises:
        ConfigError: one is malformed or named twice, or there are too many.
    """
    if isinstance(given, str):
        parts = (one.partition("=") for one in given.split(",") if one.strip())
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
    return {name: one if isinstance(one, str) else str(one).lower() for name, one in table.items()}


def _term(text: str) -> Term:
    if found := _PRESENCE.fullmatch(text):
        return Term(text, found[2], "notin" if found[1] else "in", None)
    if found := _EQUALITY.fullmatch(text):
        return Term(text, found[1], "notin" if found[2] == "!=" else "in", (found[3],))
    if found := _BOUND.fullmatch(text):
        return Term(text, found[1], "<" if found[2] == "<" else ">", (found[3],))
    if found := _SET.fullmatch(text):
        values = tuple(one.strip() for one in found[3].split(","))
        if all(one and re.fullmatch(_VALUE, one) for one in values):
            return Term(text, found[1], "in" if found[2] == "in" else "notin", values)
    raise _malformed(text)


def _malformed(text: str) -> InvalidSpec:
    return InvalidSpec(
        f"node_selector: {text[:100]!r} is not a condition. Write NAME=VALUE, NAME!=VALUE, 'NAME in (A,B)', "
        f"'NAME notin (A,B)', NAME, !NAME, NAME>NUMBER or NAME<NUMBER, with commas between them; {_RULE}.",
        field="node_selector",
    )
