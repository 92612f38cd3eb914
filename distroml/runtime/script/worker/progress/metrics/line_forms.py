"""Finds the metrics in one printed line. Pure.

Scripts also print their configuration, sizes and paths, which look much the same. So a line counts only if it names a result, such
as a loss, or a step; a missed metric is better than a chart of ``batch_size``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS, MAX_METRIC_NAMES
from distroml.runtime.script.worker.progress.metrics import MAX_STEP, Reading

_COLOUR: Final = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BAR: Final = re.compile(r".*\[[\d:]+(?:<[\d:?]+)?, +[\d.?]+ ?\w+/\w+")
"""A bar of tqdm, up to the values that follow its rate."""
_PLAIN_BAR: Final = re.compile(r" *\d+%\|[^|]*\| (\d{1,15})/\d+ \[")
_PAIR: Final = re.compile(
    r"""
    (?<![\w/@.-])
    (?P<name>
        (?:(?:train|training|val|valid|validation|eval|test|best|avg|average|mean|total|global|grad|learning)[ ])?
        [a-z][\w/@.-]*+
    )
    (?: ["']?[ ]*+(?P<sign>[:=])[ ]*+["']? | [ ]++ | (?=\[) )
    (?:tensor\(|array\(|np\.float\d\d\()? \[?[ ]*+
    (?P<number>(?> [-+]? (?: (?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d*)? | \.\d+ ) (?:e[-+]?\d+)? | nan | [-+]?inf(?:inity)? ))
    (?P<total>/[ ]*\d+)?+
    (?:[ ]?(?P<unit>ms|s|[kmg]i?b)(?![\w/]))?
    (?!\w|[-:./]\d)  # dates, times and versions continue
    """,
    re.VERBOSE,
)
_EVALUATION: Final = re.compile(r"\W*(test|val|valid|validation|eval|evaluation)(?: \w+){0,2}:")
"""A heading such as ``Test set:``, after which ``loss`` is not that of training."""
_SOURCE_CODE: Final = re.compile(r"(\[rank\d+\]: )? {4}\S.*\.\w+\(")
"""A call in a traceback."""
_CONFIGURATION: Final = re.compile(
    r"(?:namespace|config|configuration|args|arguments|hparams|hyperparameters|overriding)[\"']? ?[(:={]"
    r"|^\s*(?:#|--)|(?:error|warning): "
)
_WORD: Final = re.compile(r"[a-z]+")
_RESULT: Final = re.compile(r"[a-z]*loss|acc|accuracy|ppl|perplexity|reward")
_SETTING: Final = re.compile(
    r"scale|weight|coeff?|factor|lambda|alpha|beta|threshold|target|steps|interval|every|best|use|grad"
)
"""Words that mark a name such as ``loss_scale`` or ``grad_acc`` as a setting, not a result."""
_STEP_NAMES: Final = ("global_step", "step", "train_step", "iteration", "iter", "iter_num")
_NOT_METRIC: Final = re.compile(
    r"batch|batch_idx|it|rank|local_rank|gpu|cuda|pid|worker|v_num|timestamp|info|debug|.*\.py"
    r"|after|and|at|by|for|from|in|is|of|on|over|to|was|with"
)


class _Value(NamedTuple):
    number: float
    assigned: bool
    """Whether the number follows ``=`` or ``:``. A number after a space may be part of a sentence."""
    of_total: bool
    """Whether the number is followed by a total, as in ``10/500``."""


def parse_line(line: str) -> Reading | None:
    """Return the metrics in a printed line, with lowercase names, or None if it has none."""
    text = _COLOUR.sub("", line).lower()
    if _CONFIGURATION.search(text) or _SOURCE_CODE.match(text):
        return None
    if bar := _BAR.match(text):
        text = text[bar.end() :]
    pairs = dict(islice(_pairs(text), MAX_METRIC_NAMES))
    step = _step(pairs)
    has_result = any(map(_is_result, pairs))
    values = {
        name: value.number
        for name, value in pairs.items()
        if name not in _STEP_NAMES and not _NOT_METRIC.fullmatch(name)
        if name == "epoch" or ((has_result or value.assigned) and not value.of_total)
    }
    measured = [number for name, number in values.items() if name != "epoch"]
    has_fraction = not all(number.is_integer() for number in measured)
    if not measured or not (has_result or (step is not None and has_fraction)):
        return None
    if heading := _EVALUATION.match(text):
        values = {_under(heading[1], name): number for name, number in values.items()}
    return Reading(step, values)


def trainer_step(line: str, following: str) -> int | None:
    """Return the step of a Hugging Face Trainer log line, taken from the progress bar that follows it."""
    bar = _PLAIN_BAR.match(following)
    return int(bar[1]) if bar and line.startswith("{") and "'epoch': " in line else None


def _pairs(text: str) -> Iterator[tuple[str, _Value]]:
    for pair in _PAIR.finditer(text):
        name = pair["name"].replace(" ", "_")
        if name.endswith("_epoch") and " " in pair["name"]:
            name = "epoch"
        if pair["unit"]:
            name = f"{name}_{pair['unit']}"
        number = float(pair["number"].replace(",", ""))
        yield name[:MAX_METRIC_NAME_CHARS], _Value(number, bool(pair["sign"]), bool(pair["total"]))


def _is_result(name: str) -> bool:
    words = _WORD.findall(name)
    return any(map(_RESULT.fullmatch, words)) and not any(map(_SETTING.fullmatch, words))


def _step(pairs: dict[str, _Value]) -> int | None:
    name = next((name for name in _STEP_NAMES if name in pairs), None)
    if name is None:
        return None
    number, _, of_total = pairs[name]
    if "epoch" in pairs and name != "global_step" and (of_total or name != "step"):
        return None  # "Epoch 2, Step 10/500" and "Epoch 2 | Iter 10" count within the epoch
    return int(number) if number.is_integer() and 0 <= number <= MAX_STEP else None


def _under(heading: str, name: str) -> str:
    if name == "epoch" or name.startswith(heading):
        return name
    return f"{heading}_{name}"[:MAX_METRIC_NAME_CHARS]
