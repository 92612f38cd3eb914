"""The table of ``distroml nodes``."""

from __future__ import annotations

import pytest

from distroml.cli.commands.cluster import print_nodes
from distroml.model.reports import NodeReport
from tests.http.node import MemoryNode, Observed, served


async def test_a_dead_node_shows_before_the_log_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    node = MemoryNode()
    node.register("b")
    report = NodeReport(node="b", incarnation=1, sequence=1, at=0, slots=0)
    node.reports["b"] = Observed(report, age_s=42, connected=False)
    async with served(node) as api:
        print_nodes((await api.get("/api/cluster/nodes")).json)
    assert "not connected, last heard 42 s ago" in capsys.readouterr().out
