"""What people note about a job in order to find it again. None of it changes how the job runs."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

MAX_TAGS = 32

TagName = Annotated[str, Meta(min_length=1, max_length=63)]
Tags = Annotated[
    dict[TagName, Annotated[str, Meta(max_length=128)]],
    Meta(
        max_length=MAX_TAGS,
        description="names with values to find the job by; a value may be empty",
    ),
]
Notes = Annotated[str, Meta(max_length=2000, description="free text about the job")]
Group = Annotated[str, Meta(max_length=63, description="a name that related jobs share")]


class Labels(Struct, frozen=True, gc=False, kw_only=True):
    """Tags, notes and group of a job."""

    tags: Tags = {}
    notes: Notes = ""
    group: Group = ""
