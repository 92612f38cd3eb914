"""What the ranks tell each other before a collective. Merged, it is no larger for many ranks than for one."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from distroml.model.layout.obstacles import Obstacle, one_of


class Comparison(Struct, array_like=True):
    """What all ranks must learn from the notes that some of them send with a collective."""

    boundaries: list[int | None]
    """The step boundary of each note."""
    checksums: list[int | None]
    """The checksums of the weights in all notes. None stands for one that no rank has computed."""
    logs: set[bytes]
    """The digests of the logs that each of the ranks has."""
    late: set[str]
    why_copied: str
    are_together: bool = True
    """Whether the ranks have notes for the same step boundaries."""
    are_equal: bool = True
    """Whether the ranks have the same checksums, as far as they have computed them."""


class Header(Struct, array_like=True):
    """The announcement of the next collective by one rank, or by several consecutive ones."""

    signatures: list[dict[str, int]]
    """The signatures of the next collective and of those that all could batch with it, each with its first rank."""
    obstacle: Obstacle | None
    """Why one of the ranks has disabled recovery in place."""
    all_have_digests: bool
    comparison: Comparison | None
    inline: list[bytes] | None
    """The input of each rank, or only the result, or None if an input is too large for a header."""
    digests: list[list[int]]
    """The digests of each rank's inputs. In the default group, they go to its holders instead."""

    @property
    def is_agreed(self) -> bool:
        return all(len(by_signature) == 1 for by_signature in self.signatures)


class Backup(Struct, array_like=True):
    """What a rank sends to its holders before an exchange."""

    digests: list[int]
    """The digest of its input to each collective that it could batch."""
    notes: bytes
    """The notes that go with the first of them."""


def merged(headers: Sequence[Header]) -> Header:
    """Merge the headers of consecutive ranks. The result does not depend on how they are grouped."""
    first, *others = headers
    count = min(len(header.signatures) for header in headers)
    signatures = first.signatures[:count]
    inline = None if first.inline is None else [*first.inline]
    for header in others:
        signatures = [new | old for old, new in zip(signatures, header.signatures, strict=False)]
        inline = None if inline is None or header.inline is None else inline + header.inline
    return Header(
        signatures,
        one_of(header.obstacle for header in headers),
        all(header.all_have_digests for header in headers),
        compared([header.comparison for header in headers]),
        inline,
        [row for header in headers for row in header.digests],
    )


def compared(comparisons: Sequence[Comparison | None]) -> Comparison | None:
    """Merge the comparisons of several ranks. None stands for ranks without notes."""
    parts = [part for part in comparisons if part is not None]
    if not parts:
        return None
    boundaries = parts[0].boundaries
    columns = [
        {*column} - {None} for column in zip(*(part.checksums for part in parts), strict=False)
    ]
    return Comparison(
        boundaries,
        [next(iter(column), None) for column in columns],
        set.intersection(*(part.logs for part in parts)),
        {name for part in parts for name in part.late},
        max(part.why_copied for part in parts),
        all(
            part is not None and part.are_together and part.boundaries == boundaries
            for part in comparisons
        ),
        all(part.are_equal for part in parts) and all(len(column) <= 1 for column in columns),
    )
