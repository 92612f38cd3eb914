"""Wall clock jumps. Monotonic clocks are left alone, since they never jump on real machines."""

from __future__ import annotations

from chaos.faults.disk import fail
from chaos.faults.strike import Inflict, Inflicted, Strike
from chaos.under_test.failpoints import Failpoints


async def jump(strike: Strike) -> Inflicted:
    """Shift the wall clock of all processes on a node until the fault is healed."""
    node, offset_s = await strike.node(), float(strike.choice("offset_s"))
    return fail(strike, [node], Failpoints(wall_offset_s=offset_s), {"offset_s": offset_s})


INFLICT: dict[str, Inflict] = {"clock-jump": jump}
