"""How a specification names what lies outside of it: datasets, its project and webhooks."""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta, Struct

BUILT_IN: Final = ("synthetic", "digits", "text")
"""Names that no registered dataset can have."""
MAX_REFERENCE_CHARACTERS: Final = 73
"""A name, ``@`` and nine digits."""
_REFERENCE: Final = re.compile(
    r"(?P<name>[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)(@(?P<version>[1-9][0-9]{0,8}))?\Z"
)


class Reference(Struct, frozen=True, gc=False):
    """How people name a dataset: ``wiki@3``, or ``wiki`` for its newest version."""

    name: str
    version: int | None = None


def parse_reference(text: str) -> Reference | None:
    """None for text that can mean no registered dataset."""
    found = _REFERENCE.match(text)
    if found is None or found["name"] in BUILT_IN:
        return None
    return Reference(found["name"], int(found["version"]) if found["version"] else None)


DEFAULT_PROJECT: Final = "default"
"""Always exists, and has the jobs that name no other."""
WebhookUrl = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=1000,
        description="URL that is notified when the job ends or recovers; an administrator allows its host",
    ),
]
