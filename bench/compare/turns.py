"""Rounds of one stage: both sides in turns, in the order AB BA AB, until they are done or the time is over."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack

from msgspec import Struct

from bench.compare.stage import Setup, Stage, Turn, Values
from bench.parts import Say


class Rounds(Struct, frozen=True):
    """What came of a stage."""

    values: list[list[Values]]
    """By round and side. Only rounds that both sides completed."""
    error: str = ""
    """Names the side that failed."""


async def take_turns(stage: Stage, setups: Sequence[Setup], limit_s: float, say: Say) -> Rounds:
    """Start the stage for each side and measure; afterwards nothing of it runs."""
    done: list[list[Values]] = []
    wanted, doing = setups[0].scale.rounds, ""
    try:
        async with AsyncExitStack() as stack:
            limit = asyncio.timeout(limit_s)
            try:
                async with limit:
                    turns: list[Turn] = []
                    for setup in setups:
                        doing = f"{setup.side.name} failed to start"
                        turns.append(await stack.enter_async_context(stage.start(setup)))
                    for number in range(wanted):
                        began_s, values = time.monotonic(), {}
                        for at in sorted(range(len(setups)), reverse=number % 2 == 1):
                            doing = f"{setups[at].side.name} failed in round {number + 1}"
                            values[at] = await turns[at](number)
                        done.append([values[at] for at in sorted(values)])
                        say(
                            f"round {number + 1} of {wanted} took {time.monotonic() - began_s:.1f} s"
                        )
            except TimeoutError:
                if not limit.expired():
                    raise
                say(f"its {limit_s:.0f} s are over after {len(done)} of {wanted} rounds")
            doing = "a side failed to end"
    except Exception as error:  # the other stages are still worth their time
        return Rounds(done, f"{doing}: {type(error).__name__}: {error}")
    return Rounds(done)
