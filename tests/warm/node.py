"""``python -m tests.warm.node``: a node whose forkserver is forked by the process that has torch imported."""

from __future__ import annotations

import asyncio
import importlib
import os
from typing import Any

from tests.warm.client import NODE_VARIABLE, Forked, fork


class ForkedInLoop(Forked):
    """A handle to a forked process, with the part of ``asyncio.subprocess.Process`` that an agent needs."""

    async def wait(self) -> None:  # type: ignore[override]
        if self.returncode is None:
            self.connection.setblocking(False)
            self._ended(await asyncio.get_running_loop().sock_recv(self.connection, 32))


async def create_subprocess_exec(*command: str, **options: Any) -> Any:
    """Start a subprocess as asyncio does, but fork a forkserver from the warm process.

    A forkserver is recognized by ``pass_fds``, since no other child is given a channel. This function replaces
    ``asyncio.create_subprocess_exec`` and must keep that name, since the chaos harness patches it by ``__name__``.
    """
    if "pass_fds" not in options:
        return await asyncio.subprocess.create_subprocess_exec(*command, **options)
    (channel,) = options["pass_fds"]
    output = options["stdout"].fileno()
    forked = await asyncio.to_thread(fork, command, channel, output, options["env"])
    return ForkedInLoop(forked.pid, forked.connection)


def main() -> None:
    """Patch asyncio to fork the forkserver from the warm process, then run the node."""
    asyncio.create_subprocess_exec = create_subprocess_exec  # type: ignore[assignment]
    importlib.import_module(os.environ[NODE_VARIABLE]).main()


if __name__ == "__main__":
    main()
