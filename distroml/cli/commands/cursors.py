"""Where in the data a checkpoint stands, as ``distroml checkpoint show`` prints it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.context import print_table
from distroml.cli.terminal import note, say

if TYPE_CHECKING:
    from distroml.client import types

SHOWN_DIGEST_CHARACTERS = 12


def cursor_lines(checkpoint: types.CheckpointDetail) -> list[tuple[str, str]]:
    """Names and values. Of data that is not registered, only epoch and batch are known."""
    cursor, data = checkpoint["cursor"], checkpoint.get("data")  # older nodes do not report it
    place = f"epoch {cursor['epoch']}, next batch {cursor['batch']}"
    if not data:
        return [("data", place)]
    place += f" of {data['batches_per_epoch']:,}; {data['samples_consumed']:,} samples consumed"
    return [("data", place), *(("dataset", _dataset(one)) for one in data["datasets"])]


def _dataset(one: types.DatasetRead) -> str:
    consumed, samples = one["samples_consumed"], one["samples"]
    return (
        f"{one['dataset']} {one['digest'][:SHOWN_DIGEST_CHARACTERS]}: {consumed:,} consumed, "
        f"{consumed / samples:.2f} times its {samples:,} samples"
    )


def show_places(checkpoint: types.CheckpointDetail) -> None:
    """Print what each logical shard reads next, if that is known."""
    if not (data := checkpoint.get("data")):
        return
    places = data["places"]
    print_table(
        ("SHARD", "DATASET", "EPOCH", "NEXT FILE", "SAMPLE", "ID"),
        (
            (one["shard"], one["dataset"], one["epoch"], one["file"], one["sample"], one["id"])
            for one in places
        ),
        empty="No shard has a sample of the next batch.",
        right=("SHARD", "EPOCH", "SAMPLE", "ID"),
    )
    if (shown := len({one["shard"] for one in places})) < data["shards"]:
        note(f"These are {shown} of {data['shards']} logical shards.")
    say()
