"""Whether ranks of two nodes could connect is found out before there are any."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from distroml.model import Node, NodeStatus
from distroml.model.reports import ALL_NODES, NodeReport, Reach
from distroml.runtime.agent.port_probes import PortProbes
from distroml.runtime.agent.reachability import (
    MAX_APART,
    MAX_SETTLE_S,
    PROBE_TIMEOUT_S,
    RELAYED_PROBE_TIMEOUT_S,
    ReachTable,
    names_of,
)

HERE, DOOR = "10.0.0.1", "10.0.0.2:40000"


def told(name: str, incarnation: int = 1, **reach: object) -> NodeReport:
    fields = {"doors": (DOOR,), "word": "w", "host": "10.0.0.2"} | reach
    made = Reach(**fields)  # type: ignore[arg-type]
    return NodeReport(node=name, incarnation=incarnation, sequence=1, at=0.0, slots=1, reach=made)


def table(*linked: str) -> ReachTable:
    return ReachTable(node="a", linked=lambda: linked, began_s=0.0)


def cluster(*names: str) -> dict[str, Node]:
    return {
        name: Node(name=name, incarnation=1, http="", slots=1, status=NodeStatus.ALIVE)
        for name in names
    }


def try_all(known: ReachTable, now_s: float, why: str = "") -> list[str]:
    """What was due is tried, and fails where there is a reason."""
    due = known.due(now_s)
    for _, other in due:
        if why:
            other.why = why
        else:
            other.entered.add("10.0.0.2")
    return [name for name, _ in due]


def test_a_node_is_settled_once_both_ends_have_reached_each_other() -> None:
    known = table("b")
    assert not known.is_settled(HERE, 0.0), "nothing was heard of b"
    known.take(told("b"), 0.0)
    assert try_all(known, 0.0) == ["b"]
    assert not known.is_settled(HERE, 0.0), "b has not come"
    known.record_incoming_probe("b", 1, HERE)
    assert known.is_settled(HERE, 0.0)
    assert known.apart(HERE, 1000.0) == {}
    assert known.due(1000.0) == []


def test_unreachable_peer_is_retried_until_it_is_reached() -> None:
    known = table("b")
    known.take(told("b"), 0.0)
    known.record_incoming_probe("b", 1, HERE)
    assert try_all(known, 0.0, "Connection refused") == ["b"]
    assert known.apart(HERE, 0.0) == {"b": f"{DOOR} of b: Connection refused"}
    assert known.is_settled(HERE, 0.0)
    assert known.due(0.5) == []
    assert try_all(known, 1.0) == ["b"]
    assert known.apart(HERE, 1.0) == {}


def test_peer_that_never_connects_is_unreachable_after_a_timeout() -> None:
    known = table("b")
    for name in ("b", "far"):
        known.take(told(name), 0.0)
    try_all(known, 0.0)
    assert known.apart(HERE, PROBE_TIMEOUT_S - 0.1) == {}
    assert known.apart(HERE, PROBE_TIMEOUT_S).keys() == {"b"}
    assert known.apart(HERE, RELAYED_PROBE_TIMEOUT_S).keys() == {"b", "far"}
    known.record_incoming_probe("b", 1, "10.9.9.9")
    assert "b" in known.apart(HERE, PROBE_TIMEOUT_S), "it came to an address that ranks do not use"


def test_a_node_that_has_started_again_is_tried_anew() -> None:
    known = table("b")
    known.take(told("b"), 0.0)
    try_all(known, 0.0)
    known.record_incoming_probe("b", 1, HERE)
    known.take(told("b", incarnation=2), 9.0)
    assert try_all(known, 9.0) == ["b"]
    assert known.apart(HERE, 9.0 + PROBE_TIMEOUT_S).keys() == {"b"}
    known.record_incoming_probe("b", 2, HERE)
    known.record_incoming_probe("b", 1, HERE)  # late
    assert known.apart(HERE, 9.0 + PROBE_TIMEOUT_S) == {}


def test_nodes_of_earlier_versions_are_taken_as_before() -> None:
    known = table("b")
    known.take(told("b", doors=(), settled=False), 0.0)
    assert not known.is_settled("", 0.0), "it is of this version, and has just begun"
    known.take(told("b", doors=()), 0.0)
    assert known.is_settled("", 0.0)
    assert known.apart("", 1000.0) == {}


def test_a_peer_that_says_nothing_holds_nobody_up_for_ever() -> None:
    known = table("b")
    assert not known.is_settled(HERE, MAX_SETTLE_S - 0.1)
    assert known.is_settled(HERE, MAX_SETTLE_S)


def test_a_node_that_came_before_it_was_known_need_not_come_again() -> None:
    known = table()
    known.record_incoming_probe("b", 1, HERE)
    known.keep(())  # its registration has yet to arrive
    known.keep({"b"})
    known.take(told("b"), 0.0)
    try_all(known, 0.0)
    assert known.apart(HERE, 1000.0) == {}


def test_a_node_that_does_not_know_that_this_one_came_is_told_again() -> None:
    known = table("b")
    known.take(told("b"), 0.0)
    assert try_all(known, 0.0) == ["b"]
    known.take(told("b", apart=("c",)), 9.0)
    assert try_all(known, 9.0) == []
    known.take(told("b", apart=("a", "c")), 9.0)
    assert try_all(known, 9.0) == ["b"]
    assert try_all(known, 99.0) == []


def test_addresses_announced_later_are_probed() -> None:
    known = table("b")
    known.take(told("b"), 0.0)
    assert try_all(known, 0.0) == ["b"]
    known.take(told("b", doors=(DOOR, "10.9.9.9:40001")), 0.1)
    known.take(told("b", doors=(DOOR, "10.9.9.9:40001")), 0.2)
    assert try_all(known, 0.3) == ["b"]
    assert try_all(known, 99.0) == []


def test_a_node_is_not_settled_for_good_before_it_has_links() -> None:
    linked: list[str] = []
    known = ReachTable(node="a", linked=lambda: linked, began_s=0.0)
    assert known.is_settled("", 0.0), "it may be the only one"
    linked.append("b")
    assert not known.is_settled(HERE, 0.1)


def test_ranks_listen_where_most_others_came() -> None:
    known = table()
    assert known.best(()) == ""
    assert known.best(("10.0.0.1", "127.0.0.1")) == "10.0.0.1"
    known.record_incoming_probe("b", 1, "127.0.0.1")
    assert known.best(("10.0.0.1", "127.0.0.1")) == "127.0.0.1"
    known.keep({"b", "c"})
    known.keep({"c"})
    assert known.best(("10.0.0.1", "127.0.0.1")) == "10.0.0.1"


def test_nodes_that_are_gone_are_not_apart() -> None:
    """Else a node that starts after a rack was lost would say that it meets nobody."""
    known = table()
    dead = {f"n{number}" for number in range(MAX_APART + 1)}
    for name in dead:
        known.take(told(name), 0.0)
    try_all(known, 0.0, "No route to host")
    known.keep(dead, gone=dead)
    assert known.apart(HERE, 1000.0) == {}
    known.keep(dead, gone=dead - {"n7"})
    assert known.apart(HERE, 1000.0).keys() == {"n7"}


def test_many_names_become_one_word() -> None:
    names = [f"n{number}" for number in range(MAX_APART + 1)]
    assert names_of(names[1:]) == tuple(names[1:])
    assert names_of(names) == (ALL_NODES,)


# --- real connections --------------------------------------------------------------------------------------------


class Links:
    """Links of a node whose peers are connected with it at ``here``."""

    def __init__(self, here: Sequence[str], peers: Sequence[str]) -> None:
        self.here, self.peers = list(here), list(peers)

    def addresses_here(self) -> list[str]:
        return self.here

    def connected_peers(self) -> list[str]:
        return self.peers


@asynccontextmanager
async def nodes(**here: Sequence[str]) -> AsyncIterator[dict[str, PortProbes]]:
    """Nodes that hear each other's reports at once."""
    made: dict[str, PortProbes] = {}
    sequence = iter(range(1, 1_000_000))

    def tell(name: str) -> None:
        report = NodeReport(
            node=name,
            incarnation=1,
            sequence=next(sequence),
            at=0.0,
            slots=1,
            reach=made[name].reach(),
        )
        for other in made.values():
            other.take(report)

    async with AsyncExitStack() as stack:
        for name, addresses in here.items():
            made[name] = PortProbes(
                node=name,
                incarnation=1,
                links=Links(addresses, [one for one in here if one != name]),
                nodes=lambda: cluster(*here),
                changed=lambda name=name: asyncio.get_running_loop().call_soon(tell, name),  # type: ignore[misc]
            )
        for one in made.values():
            one.start()
            stack.push_async_callback(one.stop)
        yield made


async def until(made: PortProbes, reach: dict[str, object]) -> None:
    async with asyncio.timeout(20):
        while {name: getattr(made.reach(), name) for name in reach} != reach:  # noqa: ASYNC110
            await asyncio.sleep(0.005)


@pytest.mark.integration
async def test_nodes_that_reach_each_other_say_where_ranks_listen() -> None:
    async with nodes(a=["127.0.0.1"], b=["127.0.0.2"]) as made:
        await until(made["a"], {"settled": True, "host": "127.0.0.1", "apart": ()})
        await until(made["b"], {"settled": True, "host": "127.0.0.2", "apart": ()})


async def test_an_address_that_is_another_host_here_is_found_out() -> None:
    """As with bridges of containers, which have the same addresses on each host."""

    async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.close()

    server = await asyncio.start_server(other, "127.0.0.1", 0)
    door = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with nodes(a=["127.0.0.1"]) as made:
        made["a"]._links = Links(["127.0.0.1"], ["b"])
        made["a"]._nodes = lambda: cluster("a", "b")
        made["a"].take(told("b", doors=(door,), host="127.0.0.1"))
        await until(made["a"], {"apart": ("b",)})
    server.close()


@pytest.mark.integration
async def test_a_stranger_is_not_let_in() -> None:
    async with nodes(a=["127.0.0.1"], b=["127.0.0.1"]) as made:
        await until(made["a"], {"settled": True})
        host, port = made["a"].reach().doors[0].split(":")
        for said in (b"guess 9 b\n", b"\xff\n", b"x" * 5000):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(said)
            assert await reader.read() == b""
            writer.close()
        assert made["a"].reach().apart == ()


async def test_one_closed_door_says_nothing_while_others_are_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """And nobody is tried twice at a time, however long it takes."""
    begun, go_on = asyncio.Event(), asyncio.Event()
    entered: list[str] = []

    async def enter(self: PortProbes, door: str, word: str) -> str:
        entered.append(door)
        if door == DOOR:
            return "Connection refused"
        begun.set()
        await go_on.wait()
        return ""

    monkeypatch.setattr(PortProbes, "_probe", enter)
    async with nodes(a=["127.0.0.1"]) as made:
        now_s = [0.0]
        made["a"]._links = Links(["127.0.0.1"], ["b"])
        made["a"]._nodes = lambda: cluster("a", "b")
        made["a"]._monotonic = lambda: now_s[0]
        made["a"].take(told("b", doors=(DOOR, "10.0.0.3:1"), host="10.0.0.3"))
        await begun.wait()
        now_s[0] = 4.0
        made["a"].kick()
        for _ in range(10):
            await asyncio.sleep(0)
        assert made["a"].reach().apart == ()
        assert entered == [DOOR, "10.0.0.3:1"]
        go_on.set()


@pytest.mark.parametrize(("node", "probed"), [("x", ["u", "v", "w"]), ("u", ["v", "w", "y"])])
def test_with_witnesses_a_learner_probes_only_those_and_a_witness_all(
    node: str, probed: list[str]
) -> None:
    known = ReachTable(node=node, linked=lambda: "uvw", began_s=0.0, witnesses=lambda: "uvw")
    for name in sorted({*"uvwy"} - {node}):
        known.take(told(name), 0.0)
    assert try_all(known, 0.0) == probed


@pytest.mark.parametrize(("failed", "apart"), [("", ()), ("u", ("u",)), ("uv", (ALL_NODES,))])
def test_a_node_that_misses_most_witnesses_is_apart_from_all(
    failed: str, apart: tuple[str, ...]
) -> None:
    known = ReachTable(node="x", linked=lambda: "uvw", began_s=0.0, witnesses=lambda: "uvw")
    for name in "uvw":
        known.take(told(name), 0.0)
        try_all(known, 0.0, "no response" if name in failed else "")
    assert known.names_apart(HERE, 0.0) == apart
