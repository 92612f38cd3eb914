"""The points at which a script waits while the harness looks at its files, or kills it.

The script speaks by printing, and the harness answers with the size of a file, so the exchange writes and opens nothing.
"""

from __future__ import annotations

import os
import time

TERMINAL, TICKET = "CHAOS_TERMINAL", "CHAOS_TICKET"
"""The variables that name the file with the run's output, and the file that grows when rank 0 may go on."""
WORD = "holds"
SETUP, STEP, MIDWAY, UNNAMED, SAVED, ROTATED = "setup", "step", "midway", "unnamed", "saved", "rotated"  # fmt: skip
"""Before the loop, before a step, and the phases of a save: half written, whole under a temporary name, whole, and alone."""
POLL_S = 0.004


def hold(step: int, point: str, path: str = "") -> None:
    """Say where this rank is. Rank 0 then waits for the harness, and the other ranks for rank 0 in their next collective.

    A process whose output does not reach the terminal cannot be heard, and goes on.
    """
    if not os.path.samestat(os.fstat(1), os.stat(os.environ[TERMINAL])):
        return
    rank, ticket = os.environ["RANK"], os.environ[TICKET]
    size = os.stat(ticket).st_size
    os.write(1, f"\n{WORD} {rank} {os.getpid()} {step} {point} {path}\n".encode())
    while rank == "0" and os.stat(ticket).st_size == size:
        time.sleep(POLL_S)
