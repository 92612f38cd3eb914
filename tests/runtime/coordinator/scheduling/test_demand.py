"""Which jobs an autoscaler adds nodes for."""

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.commands.pausing import PauseJob
from distroml.model.projects import Project, Quota
from distroml.runtime.coordinator.scheduling.demand import demand_of
from distroml.spec import Resources
from tests.builders import Log, form, members, node, running, submit


def wanted(log, max_slots=100, **quota):
    project = Project(name="default", quota=Quota(**quota))
    return demand_of(replace(log.state, projects={"default": project}), max_slots).slots


@pytest.mark.parametrize(
    ("limits", "slots"),
    [
        pytest.param({}, 2 + 8 + 1, id="all"),
        pytest.param({"max_slots": 9}, 9, id="bounded"),
        pytest.param({"max_slots": 7}, 2 + 1, id="one could never start"),
        pytest.param({"slots": 7}, 2 + 1, id="one is larger than the quota"),
        pytest.param({"slots": 9}, 2, id="one waits for quota and holds back the next"),
        pytest.param({"running_jobs": 2}, 2 + 8, id="only one more may run"),
        pytest.param({"stored_bytes": 0}, 2, id="storage is full"),
        pytest.param({"slots": 1}, 2, id="a lowered quota ends no rank"),
    ],
)
def test_only_jobs_count_that_more_nodes_would_start(limits, slots):
    log = running(Log())
    log.ok(submit("job-2", workers=8))
    log.ok(submit("job-3", workers=1))
    assert wanted(log, **limits) == slots


def test_an_elastic_job_wants_its_full_size_and_its_spares_within_the_quota():
    log = running(Log(), resources=Resources(workers=6, min_workers=2, spares=1))
    assert (wanted(log), wanted(log, slots=5)) == (7, 5)


def test_jobs_for_one_node_are_listed_while_more_nodes_would_start_them():
    log = Log()
    log.ok(node("a"))
    log.ok(submit(resources=Resources(workers=2, one_node=True)))
    log.ok(form("job-1", 1, members("a", "a")))
    for workers in (5, 9, 3):
        log.ok(submit(f"job-{workers}", resources=Resources(workers=workers, one_node=True)))
    assert demand_of(log.state, 100, 8) == (2 + 5 + 3, [5, 3])
    assert demand_of(log.state, 100) == (2 + 5 + 9 + 3, [5, 9, 3])
    limited = {"default": Project(name="default", quota=Quota(slots=8))}
    assert demand_of(replace(log.state, projects=limited), 100, 8) == (2 + 5, [5])
    recovering = {"job-1": replace(log.job(), status=JobStatus.RECOVERING)}
    state = replace(log.state, jobs=log.state.jobs | recovering)
    assert demand_of(state, 100, 8) == (2 + 5 + 3, [2, 5, 3])


def test_a_paused_job_wants_nothing():
    log = Log()
    log.ok(submit())
    log.ok(PauseJob(job_id="job-1"))
    assert wanted(log) == 0
