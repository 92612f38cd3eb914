"""One short run of the benchmark of both launchers on four hosts."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.hosts import launchers
from bench.hosts.usage import connections_in
from chaos.network import missing_for_namespaces


def test_only_established_connections_with_other_hosts_count() -> None:
    rows = ["0100007F:1 0100007F:2 01", "0100D50A:1 0200D50A:2 01", "0100D50A:1 00000000:0 0A"]
    assert connections_in("\n".join(["heading", *(f"0: {row} 0:0" for row in rows)])) == 1


@pytest.mark.slow
@pytest.mark.namespaces
async def test_both_launchers_start_and_recover(tmp_path: Path) -> None:
    if missing := missing_for_namespaces():
        pytest.skip(missing)
    rows, failures = await launchers.run(True, tmp_path, print)
    if "not permitted" in str(failures):
        pytest.skip(f"no network namespaces here: {failures}")
    assert not failures
    assert len(rows) == 13
    assert [row.quantity for row in rows if row.note or not row.ours > 0] == []
