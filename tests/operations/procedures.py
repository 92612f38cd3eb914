"""Runs the commands that the manual gives under a heading, against real local nodes.

::

    async with start_cluster(nodes=3, slots=0) as cluster:
        with Procedure("cluster/operate.md", "For maintenance", cluster, {"NODE": "b"}) as page:
            await page.run("distroml drain")  # the next command, which must begin so
            await cluster.nodes["b"].stop()
            await page.start("b")  # the next command is a distroml-node
            await page.run_rest()

The block fails if a command of the page is left over. Write page and heading as literals: ``test_pages.py`` finds them so.
"""

from __future__ import annotations

import asyncio
import operator
import os
import re
import shlex
import sys
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path

from distroml.local_cluster import LocalCluster, LocalNode

DOCS = Path(__file__).parents[2] / "docs"
COMMAND_TIMEOUT_S = 90.0
USUAL_FLAGS = "…"
"""In a command of the manual: the flags that the node has anyway."""

_PART = re.compile(r"^ *```(\w*)\n(.*?)^ *```$|^#+ ([^\n]+)$", re.MULTILINE | re.DOTALL)
_HOST = re.compile(r"://([\w.-]+)|([\w.-]+):\d{4,5}\b")


def console_commands(page: str) -> dict[str, list[str]]:
    """The commands in the ``console`` blocks of a page below ``docs``, by the nearest heading above them."""
    found: dict[str, list[str]] = {}
    heading = ""
    for language, block, title in _PART.findall((DOCS / page).read_text()):
        heading = title or heading
        if language == "console":
            lines = textwrap.dedent(block).replace("\\\n", " ").splitlines()
            found.setdefault(heading, []).extend(one[2:] for one in lines if one.startswith("$ "))
    return found


class Procedure:
    """The commands under one heading, to be run in their order, in the cluster's directory and as its admin.

    Args:
        local: for words of the page (hosts, ports, paths, ``NODE``), what stands in their place. May be added to later.
    """

    def __init__(
        self,
        page: str,
        heading: str,
        cluster: LocalCluster,
        local: Mapping[str, object] | None = None,
    ) -> None:
        self.cluster, self.local = cluster, dict(local or {})
        self._where = f"docs/{page}, '{heading}'"
        self._left = console_commands(page).get(heading, [])
        assert self._left, f"{self._where} has no commands"

    def __enter__(self) -> Procedure:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        assert failure or not self._left, f"{self._where}: not run: {self._left}"

    def take(self, begins: str = "") -> str:
        """The next command with local words, for a test that has to carry it out in a way of its own."""
        assert self._left, f"{self._where} has no further command"
        command = self._left.pop(0)
        assert command.startswith(begins), f"{self._where}: next is '{command}', not '{begins}'"
        if self.local:
            words = "|".join(map(re.escape, sorted(self.local, key=len, reverse=True)))
            command = re.sub(rf"(?<!\w)({words})(?!\w)", lambda m: str(self.local[m[0]]), command)
        hosts = {url or address for url, address in _HOST.findall(command)}
        assert hosts <= {"127.0.0.1", "localhost"}, f"'{command}' names a host that is not local"
        return command

    async def run(self, begins: str = "", *, exit_code: int = 0, **environ: str) -> str:
        """Run the next command in a shell; returns all that it has printed."""
        return await self._shell(self.take(begins), exit_code, environ)

    async def run_until(self, begins: str, holds: Callable[[str], bool]) -> None:
        """Repeat the next command until what it prints is as awaited."""
        command = self.take(begins)
        await self.cluster.until(lambda: self._shell(command, 0, {}), holds, command)

    async def _shell(self, command: str, exit_code: int, environ: Mapping[str, str]) -> str:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        process = await asyncio.create_subprocess_exec(
            *("bash", "-o", "pipefail", "-c", command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            cwd=self.cluster.directory,
            env={**os.environ, **self.cluster.client_environ, "PATH": path, **environ},
        )
        try:
            printed, _ = await asyncio.wait_for(process.communicate(), COMMAND_TIMEOUT_S)
        finally:
            if process.returncode is None:
                process.kill()
        assert process.returncode == exit_code, f"{command}\n{printed.decode()}"
        return printed.decode()

    async def run_rest(self) -> list[str]:
        """Run all commands that are left."""
        return [await self.run() for _ in range(len(self._left))]

    async def start(self, name: str, *, ready: bool = True) -> LocalNode:
        """Start a node that does not run with the next command, a ``distroml-node``. It keeps these flags for restarts.

        Without ``…`` in the command, it keeps only its API's address, its directory and its slots, unless the page sets them.
        """
        words = shlex.split(self.take(), comments=True)
        at = words.index("distroml-node")
        node, flags = self.cluster.nodes[name], words[at + 1 :]
        kept = node.arguments
        if USUAL_FLAGS not in flags:
            own = ("--http", "--data-dir", "--slots")
            kept = [word for flag in own for word in kept[kept.index(flag) :][:2]]
        node.arguments = [*kept, *(flag for flag in flags if flag != USUAL_FLAGS)]
        node.start({**self.cluster.environ, **dict(word.split("=", 1) for word in words[:at])})
        if ready:
            await self.cluster.wait_ready(name)
        return node


async def ended(cluster: LocalCluster, node: LocalNode) -> int | None:
    """The exit code of a node, once it has ended by itself."""
    running = lambda: asyncio.sleep(0, node.running)  # noqa: E731
    await cluster.until(running, operator.not_, f"node {node.name} to end")
    return node.exit_code


async def voters(cluster: LocalCluster) -> list[str]:
    async with cluster.client() as client:
        return [one["name"] for one in (await client.voters())["voters"]]
