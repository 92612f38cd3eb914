"""The obstacles to going on with another number of ranks."""

from __future__ import annotations

from distroml.model.layout.obstacles.entries import Entry

_SAME_SIZE = "keep the number of ranks, with one number for --nnodes and a spare host"


class NotResized:
    """A state cannot go on with another number of ranks.

    A run that shrinks then goes on from the script's own save. If there is none, a run with a state directory ends, and
    leaves that state alone. A run grows only after a save of the script's own.
    """

    FLAT_SHARDS = Entry(
        "its model is sharded by {library}, whose shards DistroML cannot divide anew",
        f"use FSDP2, or {_SAME_SIZE}",
    )
    OWN_PARTS = Entry(
        "its ranks differ in {part}, and no DTensor says how they divide that",
        _SAME_SIZE,
        when="The script has pipeline stages or shards of its own making, or its replicas differ.",
    )
    UNKNOWN_PLACES = Entry("{tensor} {problem}", _SAME_SIZE)
    OTHER_SHAPE = Entry(
        "{tensor} has the shape {old} in the state, and {new} on these ranks", _SAME_SIZE
    )
    SHARDS_OF_EARLIER_RELEASE = Entry(
        "its model is sharded, and the release that saved it did not record where the shards lie",
        "continue it once on as many ranks as before",
    )
    FRONT_CANNOT_RESIZE = Entry("{front} cannot go on with another number of ranks", _SAME_SIZE)
    NO_SETTINGS = Entry(
        "the hooks 'edits' are off, so the values that depend on the number of ranks are unknown",
        "leave them out of --hooks-off",
    )
