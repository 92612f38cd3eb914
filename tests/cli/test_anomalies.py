"""What the command line prints of a job's anomalies, from the views of a real log."""

from __future__ import annotations

import msgspec
import pytest

from distroml.cli.commands.incidents import print_incidents
from distroml.cli.commands.jobs import show_job
from distroml.http.views.incidents import incident_view
from distroml.http.views.jobs import job_view
from distroml.model import FailureKind
from distroml.model.jobs.health import Remedy
from distroml.runtime.history.newest import Newest
from tests.builders import commit
from tests.consensus.handlers.test_anomalies import record, running, trains


def as_json(view: object):
    return msgspec.json.decode(msgspec.json.encode(view))


def test_a_job_shows_what_was_found_left_out_and_verified(
    capsys: pytest.CaptureFixture[str],
) -> None:
    log = running()
    log.ok(commit(100, audited=True))
    log.ok(commit(4000, audited=True))
    log.ok(record(4010, kind=FailureKind.SPIKE, skips=((4008, 4010),)))
    log.ok(record(4020, Remedy.ROLL_BACK, 2, trusted_step=4000, is_faulty=True))
    trains(log, 2)
    show_job(as_json(job_view(log.job(), {}, Newest(), 0.0)))
    shown = capsys.readouterr().out
    assert "anomalies    1 spike, 1 corrupt_state; see 'distroml incidents job-1'" in shown
    assert "left out     steps 4008 to 4010" in shown
    assert "verified     up to the checkpoint of step 100" in shown
    assert "warning      it has a rank on a faulty host" in shown
    print_incidents(as_json([incident_view(one) for one in log.job().all_incidents]))
    assert capsys.readouterr().out.count("→") == 1, "only the rollback has a next generation"
