"""Without ``--state-dir``, a termination notice for one host of a run costs no more than its loss."""

import pytest

from tests.launcher.rendezvous.test_hosts import as_pod, copies  # noqa: F401
from tests.launcher.state.conftest import PROGRAM, results_in, updates_in

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_the_other_host_keeps_the_snapshot_through_a_sigterm(copies, as_pod, expected):
    source = PROGRAM.read_text().replace("sys.argv[1]", '"marked"')
    (copies.directory / "train.py").write_text(source)
    variables = {"PAUSE": "0.2", "DISTROML_SNAPSHOT_EVERY": "1", "OMP_NUM_THREADS": "1"}
    as_pod("a", 0, "--no-standby", **variables)
    as_pod("b", 1, "--no-standby", **variables)
    copies.says("a", "update 5.")
    copies.processes["b"].terminate()
    assert copies.exit_codes("b") != [0]
    as_pod("c", 1, "--no-standby", **variables)
    assert copies.exit_codes("a", "c") == [0, 0]
    assert results_in(copies.output("a"), copies.output("c")) == expected()
    updates = updates_in(copies.output("a"))
    assert len(updates) - len(set(updates)) <= 1
