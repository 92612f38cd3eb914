"""NCCL is pointed to the node's interface, unless the host's own settings name one."""

import pytest

from distroml.runtime.script.processes import addresses


@pytest.mark.parametrize(
    ("interface", "settings", "expected"),
    [
        ("eth1", None, "=eth1"),
        ("eth1", "# NCCL_SOCKET_IFNAME=ib0\nNCCL_DEBUG=WARN\n", "=eth1"),
        ("eth1", "NCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME=ib0\n", None),
        ("lo", None, None),
        (None, None, None),
    ],
)
def test_the_default_of_nccl(interface, settings, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(addresses, "NCCL_FILES", [str(tmp_path / "nccl.conf")])
    if settings:
        (tmp_path / "nccl.conf").write_text(settings)
    assert addresses.nccl_defaults(interface).get("NCCL_SOCKET_IFNAME") == expected


@pytest.mark.parametrize(
    ("host", "expected"), [("fd00::1", "six0"), ("fd00::2", None), ("fd00::4", None)]
)
def test_an_ipv6_address_names_its_interface_only_if_gloo_would_pick_it(
    host, expected, tmp_path, monkeypatch
):
    table = [("fd", 1, "six0"), ("fe", 1, "six0"), ("fd", 2, "six1"), ("fd", 3, "six1")]
    table.append(("fd", 4, "lo"))  # which has an IPv4 address too
    rows = (f"{at}{n:030x} 02 40 {20 * (at == 'fe'):02} 80 {name}\n" for at, n, name in table)
    (tmp_path / "table").write_text("".join(rows))
    monkeypatch.setattr(addresses, "IPV6_ADDRESSES", tmp_path / "table")
    assert addresses.interface_of(host) == expected
