"""The process that runs torchft's lighthouse, which decides which replica groups take part in each step.

``bench.torchft`` starts it as a separate process, as a user would.
"""

from __future__ import annotations

import asyncio

from torchft.coordination import LighthouseServer

from bench.players import take_orders


class Lighthouse:
    """A holder that keeps the lighthouse server alive until the process exits."""

    def __init__(self) -> None:
        self._server: LighthouseServer | None = None

    async def serve(self, **settings: int) -> str:
        """Listen on a free loopback port and return the address for the replica groups."""
        self._server = LighthouseServer(bind="127.0.0.1:0", **settings)
        return f"http://127.0.0.1:{self._server.address().rpartition(':')[2]}"


if __name__ == "__main__":
    asyncio.run(take_orders({"serve": Lighthouse().serve}))
