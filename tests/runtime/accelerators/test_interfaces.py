"""NCCL is pointed to the node's interface, unless the host's own settings name one."""

import pytest

from distroml.runtime.accelerators import interfaces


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
    monkeypatch.setattr(interfaces, "NCCL_FILES", [str(tmp_path / "nccl.conf")])
    if settings:
        (tmp_path / "nccl.conf").write_text(settings)
    assert interfaces.nccl_defaults(interface).get("NCCL_SOCKET_IFNAME") == expected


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
    monkeypatch.setattr(interfaces, "IPV6_ADDRESSES", tmp_path / "table")
    assert interfaces.interface_of(host) == expected


def test_nccls_own_file_is_read_like_its_environment(monkeypatch, tmp_path) -> None:
    (tmp_path / "nccl.conf").write_text("# a remark\nNCCL_NVLS_ENABLE=1\n\nNCCL_IB_HCA==mlx5_0\n")
    monkeypatch.setattr(interfaces, "NCCL_FILES", ())
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "nccl.conf"))
    assert interfaces.nccl_file_variables() == {"NCCL_NVLS_ENABLE": "1", "NCCL_IB_HCA": "=mlx5_0"}
