"""Which network memory snapshots use, and how their connections fail."""

import socket

import pytest

from distroml.model.reports import is_peer_connection_error
from distroml.runtime.accelerators.interfaces import with_defaults
from distroml.runtime.script.inside.restore.rollback.network.interfaces import named_interfaces
from distroml.runtime.script.inside.restore.rollback.network.links import Links
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

GLOO, NCCL = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, "eth1"),
        ({GLOO: "ib1,ib0"}, "ib1 ib0"),
        ({GLOO: "eth1", NCCL: "ib"}, "eth1"),
        ({GLOO: "missing", NCCL: "ib0"}, "ib0"),
        ({NCCL: "ib"}, "ib0 ib1"),
        ({NCCL: "eth1,ib1"}, "eth1 eth10 ib1"),
        ({NCCL: "=eth1,ib"}, "eth1"),
        ({NCCL: "^docker,eth"}, "ib0"),
        ({NCCL: "^=docker0,eth1"}, "eth10"),
        ({NCCL: ""}, ""),
    ],
)
def test_the_variables_of_the_user_name_the_interfaces(given, expected):
    variables = with_defaults({GLOO: "eth1", NCCL: "=eth1"}, given)
    present = ["lo", "docker0", "eth1", "eth10", "ib0", "ib1"]
    assert named_interfaces(variables, present) == expected.split()


def test_an_interface_that_the_script_sets_replaces_the_default():
    variables = with_defaults({GLOO: "eth1"}, {NCCL: "ib0"}) | {GLOO: "ib1"}
    assert named_interfaces(variables, ["eth1", "ib0", "ib1"]) == ["ib1"]


@pytest.fixture
def pair():
    lower, higher = (Links(rank, ["127.0.0.2", "127.0.0.1"]) for rank in (0, 1))
    higher.cards[0] = lower.card
    yield lower, higher
    lower.close()
    higher.close()


def test_a_network_that_cannot_be_reached_gives_way_to_that_of_the_rendezvous(pair, capfd):
    lower, higher = pair
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.2", 0))
        lower.card.addresses[0] = deaf.getsockname()
        higher.send("test", 0, [b"ab", b"", b"c"])
    lower.receive("test", 1, [first := bytearray(1), rest := bytearray(2)])
    assert (first, rest) == (b"a", b"bc")
    assert "127.0.0.2 on the script's own network cannot be reached" in "".join(capfd.readouterr())


def test_a_caller_without_the_token_is_turned_away(pair):
    lower, higher = pair
    higher.cards[0] = lower.card._replace(token=bytes(16))
    with pytest.raises(CollectiveBroken):
        higher.send("test", 0, [b"a"])
    lower.check()


def test_the_loss_of_a_peer_is_not_taken_for_a_fault_of_this_rank(pair):
    lower, higher = pair
    higher.send("test", 0, [b"a"])
    higher.abort("it gives up")
    with pytest.raises(CollectiveBroken) as raised:
        lower.receive("test", 1, [bytearray(2)])
    assert is_peer_connection_error(str(raised.value))
