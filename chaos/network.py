"""The network between the nodes under test: a namespace per node, joined by a bridge in its own namespace.

::

    chaos-PID-START-a ── eth0 ⇄ a ──┐
    chaos-PID-START-b ── eth0 ⇄ b ──┼─ bridge in chaos-PID-START-hub ── h ⇄ chPID (the harness)
    chaos-PID-START-c ── eth0 ⇄ c ──┘

Deleting the namespaces deletes all links, including the harness's end. The active faults form a set of ``Impairment``
objects. Each change rebuilds a node's whole configuration, so faults may overlap and heal in any order. One nftables
table per node drops packets and resets connections. ``tc`` limits rates and, if the kernel has netem, adds delay,
jitter and loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from msgspec import Struct

from chaos.processes import environ_of

TABLE = "inet chaos"
HARNESS = 254
"""The last octet of the harness's address."""
COMMAND_TIMEOUT_S = 10.0
_UNKNOWN = ""
_NAMESPACES = Path("/var/run/netns")
QUEUE_LATENCY_MS = 400
BURST_BYTES = 32 * 1024


class NetworkUnusable(Exception):
    """The machine does not support a network operation that the harness needs."""


class Impairment(Struct, frozen=True, kw_only=True):
    """A network fault applied to one node.

    Empty ``peers`` means all other nodes.
    """

    node: str
    peers: tuple[str, ...] = ()
    inbound: bool = False
    """Whether to drop packets from the peers to the node."""
    outbound: bool = False
    """Whether to drop packets from the node to the peers."""
    reset: bool = False
    """Whether to reset connections between the node and the peers on their next packet."""
    harness: bool = False
    """Whether the harness, which runs the clients, counts as a peer."""
    loss: float = 0.0
    """The fraction of outgoing packets to drop."""
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    rate_kbit: int = 0
    """The limit on outgoing bandwidth, or 0 for none."""


class Shape(Struct, frozen=True):
    """The combined traffic shaping for a node's outgoing packets."""

    loss: float = 0.0
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    rate_kbit: int = 0


def shape_of(impairments: Iterable[Impairment]) -> Shape:
    """Combine impairments: delays add up, losses are independent, and the lowest rate applies."""
    passes, delay_ms, jitter_ms, rates = 1.0, 0.0, 0.0, []
    for impairment in impairments:
        passes *= 1 - impairment.loss
        delay_ms += impairment.delay_ms
        jitter_ms += impairment.jitter_ms
        rates += [impairment.rate_kbit] if impairment.rate_kbit else []
    return Shape(1 - passes, delay_ms, jitter_ms, min(rates, default=0))


def ruleset(
    impairments: Sequence[Impairment], addresses: dict[str, str], harness: str, *, netem: bool
) -> str:
    """Return an nftables script that replaces a node's rules.

    Args:
        addresses: the addresses of the other nodes, by name.
        netem: whether netem handles packet loss, which then needs no rule.
    """
    inbound, outbound = [], []
    for impairment in impairments:
        peers = [addresses[name] for name in impairment.peers or addresses] + [
            harness
        ] * impairment.harness
        peer_set = "{ " + ", ".join(sorted(set(peers))) + " }"
        if impairment.reset:
            established = "tcp flags & (syn | rst) == 0 reject with tcp reset"
            inbound.append(f"ip saddr {peer_set} {established}")
            outbound.append(f"ip daddr {peer_set} {established}")
        if impairment.inbound:
            inbound.append(f"ip saddr {peer_set} drop")
        if impairment.outbound:
            outbound.append(f"ip daddr {peer_set} drop")
    if not netem and (loss := shape_of(impairments).loss):
        outbound.append(f"oifname eth0 numgen random mod 10000 < {round(loss * 10000)} drop")
    lines = [f"table {TABLE}", f"delete table {TABLE}"]
    if inbound or outbound:
        lines.append(f"table {TABLE} {{")
        for hook, rules in (("input", inbound), ("output", outbound)):
            lines.append(f"  chain {hook} {{ type filter hook {hook} priority 0; policy accept;")
            lines += [f"    {rule}" for rule in rules]
            lines.append("  }")
        lines.append("}")
    return "\n".join(lines) + "\n"


class Network:
    """The network namespaces of one run, and the impairments applied to them.

    Args:
        mark: the harness's mark (``processes.own_mark``), which becomes part of every name.
    """

    def __init__(self, mark: str, names: Sequence[str]) -> None:
        self.mark = mark
        self._names = list(names)
        self._hub = f"chaos-{mark}-hub"
        self._link = _link_of(mark)
        self._impairments: dict[int, tuple[Impairment, ...]] = {}
        self._programs: dict[str, str] = {}
        self._shapes: dict[str, Shape | None] = {}
        self._changing = asyncio.Lock()
        self._delayers: dict[str, asyncio.subprocess.Process] = {}
        """The delayer process of each node, used when the kernel has no netem."""
        self.addresses: dict[str, str] = {}
        self.harness = ""
        self.netem = False
        """Whether the kernel can delay packets. Otherwise ``chaos.delayer`` does it."""

    def namespace(self, name: str) -> str:
        """Return the name of a node's namespace."""
        return f"chaos-{self.mark}-{name}"

    def inside(self, name: str) -> list[str]:
        """Return the prefix that runs a command in a node's namespace."""
        return ["nsenter", f"--net={_NAMESPACES / self.namespace(name)}"]

    async def set_up(self) -> None:
        """Create all namespaces and links.

        Raises:
            NetworkUnusable: a command failed. ``tear_down`` removes what was already created.
        """
        subnet = await _free_subnet(self.mark)
        self.harness = f"{subnet}.{HARNESS}"
        hub = ["ip", "-n", self._hub]
        await _run("ip", "netns", "add", self._hub)
        await _run(*hub, "link", "add", "dev", "bridge", "type", "bridge")
        await _run(*hub, "link", "set", "dev", "bridge", "up")
        await _run("ip", "link", "add", "dev", self._link, "type", "veth", "peer", "name", "h", "netns", self._hub)  # fmt: skip
        await _run(*hub, "link", "set", "dev", "h", "master", "bridge", "up")
        await _run("ip", "addr", "add", f"{self.harness}/24", "dev", self._link)
        await _run("ip", "link", "set", "dev", self._link, "up")
        for number, name in enumerate(self._names, start=1):
            space = self.namespace(name)
            await _run("ip", "netns", "add", space)
            await _run(*hub, "link", "add", "dev", name, "type", "veth", "peer", "name", "eth0", "netns", space)  # fmt: skip
            await _run(*hub, "link", "set", "dev", name, "master", "bridge", "up")
            self.addresses[name] = f"{subnet}.{number}"
            await _run("ip", "-n", space, "addr", "add", f"{subnet}.{number}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                await _run("ip", "-n", space, "link", "set", "dev", device, "up")
        self.netem = await has_netem(self._hub)

    async def tear_down(self) -> None:
        """Stop the delayers and delete the namespaces. This is idempotent."""
        while self._delayers:
            await _end(self._delayers.popitem()[1])
        await remove_namespaces(self.mark)

    async def plug(self, name: str, plugged: bool) -> None:
        """Connect a node to the bridge, or disconnect it without its link going down."""
        master = ["master", "bridge"] if plugged else ["nomaster"]
        await _run("ip", "-n", self._hub, "link", "set", "dev", name, *master)

    async def impair(self, fault: int, impairments: Iterable[Impairment]) -> None:
        """Apply a fault's impairments, replacing its earlier ones."""
        async with self._changing:
            self._impairments[fault] = tuple(impairments)
            await self._apply()

    async def repair(self, fault: int) -> None:
        """Remove a fault's impairments, and anything that an interrupted repair left behind."""
        async with self._changing:
            self._impairments.pop(fault, None)
            await self._apply()

    async def _apply(self) -> None:
        for name in self._names:
            impairments = [
                impairment
                for of_fault in self._impairments.values()
                for impairment in of_fault
                if impairment.node == name
            ]
            others = {other: at for other, at in self.addresses.items() if other != name}
            program = ruleset(impairments, others, self.harness, netem=self.netem)
            if program != self._programs.get(name, ruleset((), {}, "", netem=True)):
                self._programs[name] = _UNKNOWN  # in case the update is cancelled halfway
                await _run(*self.inside(name), "nft", "-f", "-", text=program)
                self._programs[name] = program
            if (shape := shape_of(impairments)) != self._shapes.get(name, Shape()):
                self._shapes[name] = None
                await self._shape(name, shape)
                self._shapes[name] = shape

    async def _shape(self, name: str, shape: Shape) -> None:
        qdisc = qdisc_of(shape, netem=self.netem)
        tc = [*self.inside(name), "tc", "qdisc"]
        await _run(*tc, "del", "dev", "eth0", "root", check=False)
        if qdisc:
            await _run(*tc, "add", "dev", "eth0", "root", *qdisc)
        if not self.netem:
            await self._delay(name, shape)

    async def _delay(self, name: str, shape: Shape) -> None:
        """Stop the node's delayer process, and start a new one if the shape has a delay."""
        if (former := self._delayers.pop(name, None)) is not None:
            await _end(former)
        if shape.delay_ms:
            self._delayers[name] = await start_delayer(
                self.inside(name), self.mark, "eth0", shape.delay_ms, shape.jitter_ms
            )


def qdisc_of(shape: Shape, *, netem: bool) -> list[str]:
    """Return the ``tc qdisc`` arguments for a shape, or an empty list if it needs no qdisc."""
    if netem and (shape.loss or shape.delay_ms):
        words = ["netem"]
        if shape.delay_ms:
            words += ["delay", f"{shape.delay_ms:g}ms", f"{shape.jitter_ms:g}ms"]
        if shape.loss:
            words += ["loss", f"{shape.loss * 100:g}%"]
        return words + (["rate", f"{shape.rate_kbit}kbit"] if shape.rate_kbit else [])
    if shape.rate_kbit:
        latency = f"{QUEUE_LATENCY_MS}ms"
        return ["tbf", "rate", f"{shape.rate_kbit}kbit", "burst", str(BURST_BYTES), "latency", latency]  # fmt: skip
    return []


def missing_for_namespaces() -> str:
    """Describe the missing prerequisites for network namespaces, or return an empty string."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    needed = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
    if missing := sorted({pack for word, pack in needed.items() if shutil.which(word) is None}):
        return (
            f"network namespaces need {' and '.join(missing)} (apt-get install {' '.join(missing)})"
        )
    return ""


async def remove_namespaces(mark: str) -> list[str]:
    """Delete the namespaces with this mark and return their names."""
    names = [name for name in _namespaces() if name.startswith(f"chaos-{mark}-")]
    if names:  # the kernel is slow to delete the links of a deleted namespace
        await _run("ip", "link", "del", "dev", _link_of(mark), check=False)
    for name in names:
        await _run("ip", "netns", "del", name, check=False)
    return names


def _link_of(mark: str) -> str:
    """Return the name of the harness's end of its link to the hub."""
    return f"ch{mark.partition('-')[0]}"


def marks_of_namespaces() -> set[str]:
    """Return the marks of all harnesses that own namespaces, including dead ones."""
    return {name.removeprefix("chaos-").rpartition("-")[0] for name in _namespaces()}


def _namespaces() -> list[str]:
    paths = _NAMESPACES.glob("chaos-*") if _NAMESPACES.is_dir() else ()
    return sorted(path.name for path in paths)


async def _free_subnet(mark: str) -> str:
    """Return the first three octets of a /24 subnet that this machine does not use."""
    taken = await _run("ip", "-4", "-o", "addr")
    first = int(mark.partition("-")[0])
    for offset in range(250):
        subnet = f"10.213.{(first + offset) % 250}"
        if f" {subnet}." not in taken:
            return subnet
    raise NetworkUnusable("all of 10.213.0.0/16 is in use on this machine")


async def start_delayer(
    inside: Sequence[str], mark: str, device: str, delay_ms: float, jitter_ms: float
) -> asyncio.subprocess.Process:
    """Start ``chaos.delayer`` inside a namespace, and wait until packets are delayed.

    Raises:
        NetworkUnusable: it does not work here.
    """
    process = await asyncio.create_subprocess_exec(
        *(*inside, sys.executable, "-m", "chaos.delayer", device, str(delay_ms), str(jitter_ms)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environ_of(mark),
    )
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            if await process.stdout.readline():
                return process
            lines = (await process.stderr.read()).decode(errors="replace").splitlines()
        raise NetworkUnusable(f"packets cannot be delayed: {lines[-1] if lines else 'no reason'}")
    except BaseException:
        await _end(process)
        raise


async def _end(process: asyncio.subprocess.Process) -> None:
    """Send a delayer SIGTERM so that it removes its filter, and SIGKILL it after a timeout."""
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            await process.wait()
    finally:
        if process.returncode is None:
            process.kill()


async def probe(mark: str) -> str:
    """Test packet delays in a temporary namespace. Return the error, or an empty string if they work.

    Raises:
        NetworkUnusable: no namespace can be made.
    """
    space = f"chaos-{mark}-probe"
    await _run("ip", "netns", "add", space)
    try:
        if not await has_netem(space):
            inside = ["nsenter", f"--net={_NAMESPACES / space}"]
            await _end(await start_delayer(inside, mark, "lo", 1.0, 0.0))
    except NetworkUnusable as error:
        return str(error)
    finally:
        await _run("ip", "netns", "del", space)
    return ""


async def has_netem(namespace: str) -> bool:
    """Return whether netem works in the namespace."""
    command = ["ip", "netns", "exec", namespace, "tc", "qdisc", "add", "dev", "lo", "root", "netem"]
    try:
        await _run(*command, "delay", "1ms")
    except NetworkUnusable:
        return False
    await _run(*command[:6], "del", "dev", "lo", "root")
    return True


async def _run(*command: str, text: str = "", check: bool = True) -> str:
    """Run a command with ``text`` as input and return its output. With ``check``, raise ``NetworkUnusable`` on failure."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            out, err = await process.communicate(text.encode())
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if check and process.returncode:
        reason = next(
            iter(err.decode(errors="replace").splitlines()), f"status {process.returncode}"
        )
        raise NetworkUnusable(f"{' '.join(command)}: {reason}")
    return out.decode(errors="replace")
