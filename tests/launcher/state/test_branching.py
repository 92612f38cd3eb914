"""A run goes back to an older state in a new directory."""

import pytest

from tests.launcher.state.conftest import results_in, updates_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_a_branch_of_a_finished_run_ends_like_that_run(chain):
    options = "--nproc-per-node 1 --keep-every-n-steps 8"
    chain.start(options=options, FAIL=11).exits(1)
    (whole := chain.start(options=options)).exits(0)
    before = {path: path.stat().st_mtime_ns for path in chain.state.rglob("*")}
    chain.place += "-b"
    (branch := chain.start(options=f"{options} --state-from {chain.state}@8")).exits(0)
    assert updates_in(branch.out)[0] == 9
    assert results_in(branch.out) == results_in(whole.out)
    assert {path: path.stat().st_mtime_ns for path in chain.state.rglob("*")} == before
