"""When the same sbatch command resumes a job, and when it makes a new one."""

import pytest

from distroml.deploy.slurm.request import TAG, Request, earlier_job
from distroml.errors import Conflict

REQUEST = Request([], {"name": "gpt", "steps": 5})
EDITED = Request([], {"name": "gpt", "steps": 6})


def job(request, status):
    return {"job_id": "job-1", "name": "gpt", "status": status, "tags": {TAG: request.digest}}


@pytest.mark.parametrize("status", ["PAUSED", "RECOVERING", "COMPLETED"])
def test_the_same_specification_in_any_order_is_the_same_job(status):
    earlier = job(Request([], {"steps": 5, "name": "gpt"}), status)
    assert earlier_job(REQUEST, [job(REQUEST, "FAILED"), earlier]) is earlier


def test_a_new_job_follows_one_that_failed_or_another_that_completed():
    jobs = [job(REQUEST, "FAILED"), job(REQUEST, "CANCELLED"), job(EDITED, "COMPLETED")]
    assert earlier_job(REQUEST, jobs) is None


def test_an_edit_does_not_silently_replace_an_unfinished_job():
    with pytest.raises(Conflict, match="unfinished job job-1"):
        earlier_job(EDITED, [job(REQUEST, "PAUSED")])
