"""Tags, notes, groups and parameters, by which users find and compare jobs. They do not affect how a job runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta, Struct

from distroml.errors import InvalidSpec

MAX_TAGS = 32
MAX_PARAMS = 64
MAX_NAME_CHARACTERS = 63
MAX_VALUE_CHARACTERS = 128

TagName = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_CHARACTERS)]
TagValue = Annotated[str, Meta(max_length=MAX_VALUE_CHARACTERS)]
Tags = Annotated[
    dict[TagName, TagValue],
    Meta(
        max_length=MAX_TAGS,
        description="names with values to find the job by; a value may be empty",
    ),
]
Notes = Annotated[str, Meta(max_length=2000, description="free text about the job")]
Group = Annotated[str, Meta(max_length=63, description="a name that related jobs share")]
_Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
Params = Annotated[
    dict[TagName, bool | _Int64 | float | TagValue],
    Meta(
        max_length=MAX_PARAMS,
        description="further parameters to compare runs by, such as those in a configuration file; workers do not get them",
    ),
]


class Labels(Struct, frozen=True, gc=False, kw_only=True):
    """Tags, notes and group of a job."""

    tags: Tags = {}
    notes: Notes = ""
    group: Group = ""


class LabelChange(Struct, frozen=True, gc=False, kw_only=True, forbid_unknown_fields=True):
    """Changes to a job's tags, notes and group. Omitted tags and fields stay unchanged."""

    tags: Annotated[
        dict[TagName, TagValue | None],
        Meta(max_length=2 * MAX_TAGS, description="null removes a tag"),
    ] = {}
    notes: Notes | None = None
    group: Group | None = None

    def applied_to(self, labels: Labels) -> Labels:
        """Return ``labels`` with this change applied."""
        tags = {**labels.tags, **self.tags}
        return Labels(
            tags={name: value for name, value in tags.items() if value is not None},
            notes=labels.notes if self.notes is None else self.notes,
            group=labels.group if self.group is None else self.group,
        )


def split_tag(text: str) -> tuple[str, str | None]:
    """Split ``name=value`` into name and value. A bare name has the value None."""
    name, equals, value = text.partition("=")
    return name.strip(), value.strip() if equals else None


def plain_tags(tags: object) -> dict[str, str | None]:
    """Normalize tags, given as a mapping or as ``name`` or ``name=value`` strings, to a dictionary.

    Raises:
        InvalidSpec: a name or value has the wrong type or length.
    """
    if not isinstance(tags, Mapping):
        words = tags if isinstance(tags, list | tuple | set | frozenset) else [tags]
        pairs = (split_tag(_text(word, "tags")) for word in words)
        tags = {name: value or "" for name, value in pairs}
    return dict(_tag(_text(name, "tags"), value) for name, value in tags.items())


def with_plain_tags(document: Any) -> Any:
    """Return a specification document with its tags normalized to ``Tags``, or the same object if it has none."""
    if not isinstance(document, dict) or document.get("tags") is None:
        return document
    tags = plain_tags(document["tags"])
    return document | {"tags": {name: value or "" for name, value in tags.items()}}


def _tag(name: str, value: object) -> tuple[str, str | None]:
    if not 1 <= len(name) <= MAX_NAME_CHARACTERS:
        raise InvalidSpec(
            f"tags: a name has 1 to {MAX_NAME_CHARACTERS} characters; {name[:100]!r} has {len(name)}.",
            field="tags",
        )
    field = f"tags.{name}"
    text = None if value is None else _text(value, field)
    if text and len(text) > MAX_VALUE_CHARACTERS:
        raise InvalidSpec(
            f"{field}: a value has at most {MAX_VALUE_CHARACTERS} characters, not {len(text)}. Longer text belongs in the notes.",
            field=field,
        )
    return name, text


def _text(value: object, field: str) -> str:
    if not isinstance(value, str | int | float):
        raise InvalidSpec(
            f'{field}: expected text or a number, as in {{"data": "v2"}} or ["baseline", "data=v2"].',
            field=field,
        )
    return str(value).lower() if isinstance(value, bool) else str(value)
