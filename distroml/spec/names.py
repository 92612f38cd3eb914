"""The syntax with which a specification refers to datasets, its project and webhooks."""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta, Struct

BUILT_IN: Final = ("synthetic", "digits", "text")
"""The names of the built-in datasets, which no registered dataset can have."""
MAX_REFERENCE_CHARACTERS: Final = 73
"""The maximum length of a dataset reference: a name, ``@`` and nine digits."""
_REFERENCE: Final = re.compile(
    r"(?P<name>[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)(@(?P<version>[1-9][0-9]{0,8}))?\Z"
)


class Reference(Struct, frozen=True, gc=False):
    """A parsed reference to a dataset: ``wiki@3``, or ``wiki`` for its newest version."""

    name: str
    version: int | None = None


def parse_reference(text: str) -> Reference | None:
    """Parse ``name`` or ``name@version``. Return None if the string is malformed or names a built-in dataset."""
    match = _REFERENCE.match(text)
    if match is None or match["name"] in BUILT_IN:
        return None
    return Reference(match["name"], int(match["version"]) if match["version"] else None)


DEFAULT_PROJECT: Final = "default"
"""The project of jobs that name no other. It always exists."""
WebhookUrl = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=1000,
        description="URL that is notified when the job ends or recovers; an administrator allows its host",
    ),
]
