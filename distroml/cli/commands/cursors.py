"""Formatting of a checkpoint's position in the data, for ``distroml checkpoint show``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.context import print_table
from distroml.cli.terminal import note, say

if TYPE_CHECKING:
    from distroml.client import types

SHOWN_DIGEST_CHARACTERS = 12


def cursor_lines(checkpoint: types.CheckpointDetail) -> list[tuple[str, str]]:
    """Return (label, value) pairs that describe a checkpoint's position in the data.

    For data that is not a registered dataset, only the epoch and batch are known.
    """
    cursor, data = checkpoint["cursor"], checkpoint.get("data")  # older nodes do not report it
    position = f"epoch {cursor['epoch']}, next batch {cursor['batch']}"
    if not data:
        return [("data", position)]
    position += f" of {data['batches_per_epoch']:,}; {data['samples_consumed']:,} samples consumed"
    return [("data", position), *(("dataset", _dataset(dataset)) for dataset in data["datasets"])]


def _dataset(dataset: types.DatasetRead) -> str:
    consumed, samples = dataset["samples_consumed"], dataset["samples"]
    return (
        f"{dataset['dataset']} {dataset['digest'][:SHOWN_DIGEST_CHARACTERS]}: {consumed:,} consumed, "
        f"{consumed / samples:.2f} times its {samples:,} samples"
    )


def show_places(checkpoint: types.CheckpointDetail) -> None:
    """Print the next sample of each logical shard, if the job reads a registered dataset."""
    if not (data := checkpoint.get("data")):
        return
    positions = data["places"]
    print_table(
        ("SHARD", "DATASET", "EPOCH", "NEXT FILE", "SAMPLE", "ID"),
        (
            (
                position["shard"],
                position["dataset"],
                position["epoch"],
                position["file"],
                position["sample"],
                position["id"],
            )
            for position in positions
        ),
        empty="No shard has a sample of the next batch.",
        right=("SHARD", "EPOCH", "SAMPLE", "ID"),
    )
    if (shown := len({position["shard"] for position in positions})) < data["shards"]:
        note(f"These are {shown} of {data['shards']} logical shards.")
    say()
