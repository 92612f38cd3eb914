"""``distroml rm`` right after a job's end does not cut off its trackers."""

import pytest
from aiohttp import web

from distroml.cli.commands import tracking
from tests.fake_nodes import problem


@pytest.fixture
def remove(cli, serve):
    """Removes a job whose tracker has the next status at each look; gives the result and the requests' methods."""

    def call(status, *tracker_statuses):
        statuses = iter(tracker_statuses)
        job = {"job_id": "job-1", "name": "train", "status": status}

        async def answer(request):
            if request.method == "GET":
                job["trackers"] = {"mlflow": {"status": next(statuses)}}
            elif status == "RUNNING":
                return await problem("conflict", 409, "It is active.")(request)
            return web.json_response(job)

        node = serve(answer)
        return cli("--url", node.url, "rm", "job-1"), [method for method, *_ in node.asked]

    return call


@pytest.mark.integration
def test_job_removal_waits_for_the_tracker_to_finish(remove):
    result, methods = remove("COMPLETED", "PENDING", "FOLLOWING", "FINISHED")
    assert (result.code, methods) == (0, ["GET", "GET", "GET", "DELETE"])
    assert "unfinished" not in result.err


def test_a_tracker_that_is_away_is_named_and_does_not_keep_the_job(remove, monkeypatch):
    monkeypatch.setattr(tracking, "FINISH_WAIT_S", 0)
    result, methods = remove("COMPLETED", "RETRYING")
    assert (result.code, methods) == (0, ["GET", "DELETE"])
    assert "mlflow stays unfinished" in result.err


def test_an_active_job_is_refused_at_once(remove):
    result, methods = remove("RUNNING", "FOLLOWING")
    assert (result.code, methods) == (4, ["GET", "DELETE"])
