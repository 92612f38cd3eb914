"""Which settings of a script follow its number of ranks, and which of those are rates and lengths of schedules. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Sequence
from fractions import Fraction
from typing import Any, Final

from distroml.runtime.script.inside.state.edits.settings import EXTENT, Path, Settings
from distroml.runtime.script.inside.state.edits.starts import Comparison, Start, is_of_a_process
from distroml.runtime.script.inside.state.resizes.shares import is_scaled

_RATE: Final = re.compile(r"(^|_)(lrs?|learning_rates?)(_|$)")
_LENGTH: Final = re.compile(r"(^|_)(steps?|iters?|iterations?|updates?|warmup)(_|$)")
_OF_A_STEP: Final = re.compile(r"accum|micro|per_epoch|in_epoch")
"""Matches the names of counts of batches, which change although the number of steps stays."""


def sorted_by_ranks(found: Comparison, old: Start, new: Start, ranks: tuple[int, int]) -> Comparison:  # fmt: skip
    """Return a comparison in which the settings that follow the ranks have changed, even ``gpus``, which a restart would keep."""
    candidates = found.unknown | {*filter(is_of_a_process, found.stamped)}
    keys = following(candidates, old.settings, new.settings, ranks)
    return found._replace(
        changed=found.changed | keys, unknown=found.unknown - keys, stamped=found.stamped - keys
    )


def following(
    keys: Collection[Path], old: Settings, new: Settings, ranks: tuple[int, int]
) -> set[Path]:
    """Return those of some differing settings that have changed in proportion to the ranks, which no drawn value does.

    A second start tells for the others. An array counts by its shape.
    """

    def follows(key: Path) -> bool:
        at = (*key, EXTENT) if (*key, EXTENT) in old and (*key, EXTENT) in new else key
        return old[at] != new[at] and _follows(old[at], new[at], ranks)

    return {*filter(follows, keys)}


def of_optimizers(keys: Collection[Path], schedules: Collection[Path]) -> set[Path]:
    """Return the settings that belong to an optimizer, or to one of the schedulers at these paths."""
    return {
        key
        for key in keys
        if str(key[0]).startswith("optimizer") or any(key[: len(at)] == at for at in schedules)
    }


def rates_among(
    keys: Collection[Path], old: Settings, new: Settings, schedules: Collection[Path]
) -> set[Path]:
    """Return the changed settings that are an optimizer's or a scheduler's, have the same rates, or are named like one."""
    owned = of_optimizers(keys, schedules)
    rates = {(old[key], new[key]) for key in owned if type(new[key]) is float}

    def is_rate(key: Path) -> bool:
        name = str(key[-1]).lower()
        if type(new[key]) is float and (_RATE.search(name) or (old[key], new[key]) in rates):
            return True
        return type(new[key]) is int and bool(_LENGTH.search(name)) and not _OF_A_STEP.search(name)

    return owned | {*filter(is_rate, keys)}


def stretch_in(changes: Iterable[tuple[Any, Any]], stretches: Sequence[Fraction]) -> Fraction | None:  # fmt: skip
    """Return the stretch that the longest count among a scheduler's changed settings has got, if it has got one."""
    pairs = [
        pair
        for old, new in changes
        for pair in (zip(old, new, strict=False) if type(old) is type(new) is tuple else [(old, new)])
        if type(pair[0]) is type(pair[1]) is int and min(pair) > 0
    ]  # fmt: skip
    if not pairs:
        return None
    ratio = Fraction(*reversed(max(pairs)))
    # Each epoch's length is rounded, so the total may be off by a step for each.
    return ratio if any(math.isclose(ratio, stretch, rel_tol=0.1) for stretch in stretches) else None  # fmt: skip


def _follows(old: Any, new: Any, ranks: tuple[int, int]) -> bool:
    ratios = Fraction(*ranks), 1 / Fraction(*ranks)
    if type(old) is type(new) is tuple:
        pairs = zip(old, new, strict=False)
        if len(old) != len(new):
            return _follows(len(old), len(new), ranks)
        return all(was == value or _follows(was, value, ranks) for was, value in pairs)
    if type(old) is type(new) is bool:  # such as whether there are several ranks
        return True
    if type(old) is type(new) is int:
        is_padded = abs(old - new) < max(ranks) and old % ranks[0] == new % ranks[1] == 0
        is_place = 0 <= old <= ranks[0] and 0 <= new <= ranks[1]  # in a mesh, or its size
        return (
            is_padded
            or is_place
            or (min(old, new) > 0 and any(is_scaled(old, new, r) for r in ratios))
        )
    if type(old) is type(new) is float:
        return any(math.isclose(new, old * factor) for r in ratios for factor in (r, math.sqrt(r)))
    return (old, new) == (str(ranks[0]), str(ranks[1]))
