"""The terminal learns once what memory snapshots do not protect, however short the run is."""

import pytest

pytestmark = pytest.mark.integration

REPORTS = """
    from distroml.runtime.script.inside import log

    log.begins_loop()
    for step in range(3):
        log.at_risk("one", f"it has lost {step + attempt()} things", "find them")
        log.at_risk("one", "")
        log.snapshot_taken(1, 9 + 20 * step)
    if rank == 1:
        log.at_risk("other", "it zips")
        if attempt() == 0:
            os.kill(os.getpid(), signal.SIGKILL)
"""


def test_each_reason_is_said_once_for_all_steps_ranks_and_restarts(launch):
    run = launch("--nproc-per-node 2 --max-restarts 1 --no-standby script.py", REPORTS)
    run.exits(0)
    for words in (
        "distroml-run: this script takes no snapshots in memory: it has lost",
        "things; find them\n",
        "distroml-run: this script takes no snapshots in memory: it zips\n",
        "distroml-run: a restart would read its data again for about",
    ):
        assert run.err.count(words) == 1, run.err
    assert "about 9 s" not in run.err
