"""The ``distroml checkpoint`` commands on a ``--state-dir`` of ``distroml-run``, which need no cluster."""

from __future__ import annotations

import importlib
from pathlib import Path
from types import ModuleType
from typing import Final

from distroml.cli.context import Context, print_json, print_table
from distroml.cli.terminal import say
from distroml.common.text.sizes import size
from distroml.errors import InvalidRequest, StoreError

_MANAGEMENT: Final = "distroml.runtime.checkpoint.kept.management"
"""The module that reads and changes a state directory. It runs here, since no node has those states."""
_SIGNS: Final = ("states/*-step-*", "packs/*-step-*", "runs/[0-9][0-9][0-9][0-9].json")


def is_directory(reference: str) -> bool:
    """Return whether the user has named a folder or a bucket, and not a job, whose name has no slash."""
    return "/" in reference or any(any(Path(reference).glob(sign)) for sign in _SIGNS)


def show(ctx: Context, place: str, step: int | None = None) -> int:
    """Print the table of a directory's states, or of those of one step."""
    found = _management().describe(place, step)
    if ctx.json:
        print_json(found)
        return 0
    print_table(
        ("STEP", "RUN", "RANKS", "SIZE", "PINNED", "STATUS"),
        (
            (
                *(row[name] for name in ("step", "run", "ranks")),
                row["size_bytes"] and size(row["size_bytes"]),
                "yes" * row["is_pinned"],
                ": ".join(filter(None, (row["status"], row["problem"]))),
            )
            for row in found["states"]
        ),
        empty="No state is saved yet.",
        right=("STEP", "RUN", "RANKS", "SIZE"),
    )
    if source := found["branched_from"]:
        say(f"It has begun with step {source['step']} of {source['state_dir']}.")
    if found["has_finished"]:
        say("The run has finished.")
    elif found["continues_from"] is not None:
        say(f"The same command continues from step {found['continues_from']}.")
    return 0


def verify(ctx: Context, place: str, step: int | None) -> int:
    """Read a directory's states and print the result, and raise ``StoreError`` if one is damaged."""
    rows = _management().verify(place, step)
    if ctx.json:
        print_json({"verified": rows})
    else:
        results = ((row["step"], row["problem"] or "as saved") for row in rows)
        print_table(("STEP", "RESULT"), results, empty="", right=("STEP",))
    if bad := [str(row["step"]) for row in rows if not row["ok"]]:
        raise StoreError(f"Verification failed: state of step {', '.join(bad)}.")
    return 0


def pin(ctx: Context, place: str, step: int) -> int:
    _management().pin(place, step)
    ctx.show({"state_dir": place, "step": step, "is_pinned": True}, f"The state of step {step} is pinned, so no run deletes it.")  # fmt: skip
    return 0


def unpin(ctx: Context, place: str, step: int) -> int:
    _management().unpin(place, step)
    ctx.show({"state_dir": place, "step": step, "is_pinned": False}, f"The state of step {step} is no longer pinned, so a run may delete it.")  # fmt: skip
    return 0


def remove(ctx: Context, place: str, step: int) -> int:
    _management().remove(place, step)
    ctx.show({"state_dir": place, "step": step}, f"The state of step {step} is deleted.")
    return 0


def _management() -> ModuleType:
    try:
        return importlib.import_module(_MANAGEMENT)
    except ModuleNotFoundError as error:
        raise InvalidRequest(
            f"A state directory needs {error.name} on this machine; install distroml, and not only its client."
        ) from None
