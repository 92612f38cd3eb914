"""Runs a stage's rounds, alternating the versions in the order AB BA AB, until they finish or time runs out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack

from msgspec import Struct

from bench.compare.report import row_of
from bench.compare.stage import Scale, Setup, Stage, Turn, Values
from bench.parts import Say


class Rounds(Struct):
    """The results of a stage so far."""

    values: list[list[Values]] = []
    """The values by round and version, for the rounds that both versions completed."""
    doing: str = ""
    """The current version and activity, for error messages."""
    error: str = ""


async def take_turns(stage: Stage, setups: Sequence[Setup], limit_s: float, say: Say) -> Rounds:
    """Start the stage for both versions, measure for at most ``limit_s``, and stop all its processes."""
    rounds, limit = Rounds(), asyncio.timeout(limit_s)
    try:
        async with AsyncExitStack() as stack:
            try:
                async with limit:
                    await _measure(stage, setups, stack, rounds, say)
            except TimeoutError:
                if not limit.expired():
                    raise
                say(f"its {limit_s:.0f} s are over after {len(rounds.values)} rounds")
            rounds.doing = "at the end"
    except Exception as error:  # the other stages are still worth their time
        rounds.error = f"{rounds.doing}: {type(error).__name__}: {error}"
        say(f"failed: {rounds.error.splitlines()[0]}")
    return rounds


async def _measure(
    stage: Stage, setups: Sequence[Setup], stack: AsyncExitStack, rounds: Rounds, say: Say
) -> None:
    turns: list[Turn] = []
    for setup in setups:
        rounds.doing = f"{setup.side.name}, at its start"
        turns.append(await stack.enter_async_context(stage.start(setup)))
    for number in _numbers(stage, setups[0].scale, rounds, say):
        began_s, values = time.monotonic(), {}
        for at in sorted(range(len(setups)), reverse=number % 2 == 1):
            rounds.doing = f"{setups[at].side.name}, in round {number + 1}"
            values[at] = await turns[at](number)
        rounds.values.append([values[at] for at in sorted(values)])
        say(f"round {number + 1} took {time.monotonic() - began_s:.1f} s")


def _numbers(stage: Stage, scale: Scale, rounds: Rounds, say: Say) -> Iterator[int]:
    """Yield the round numbers, with extra rounds if a metric may have regressed.

    That decision is made only once. Testing after every round until something is significant would mistake noise for a
    regression.
    """
    yield from range(scale.rounds)
    verdicts = {figure: row_of(figure, rounds.values).verdict for figure in stage.figures}
    suspects = [
        figure.quantity for figure, verdict in verdicts.items() if verdict and verdict.suspect
    ]
    if suspects and scale.more_rounds:
        say(f"{scale.more_rounds} more rounds, for what may be worse: {'; '.join(suspects)}")
        yield from range(scale.rounds, scale.rounds + scale.more_rounds)
