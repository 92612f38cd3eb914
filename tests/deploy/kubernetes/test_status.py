"""From a TrainingJob to its job, and back."""

import msgspec
import pytest

from distroml.deploy.kubernetes import status
from distroml.errors import InvalidSpec, Unavailable
from distroml.spec import convert_spec


def resource(old=None, name="digits", **spec):
    metadata = {"name": name, "uid": "1", "generation": 1}
    return {"metadata": metadata, "spec": spec, "status": old or {}}


def job(state, **fields):
    return {
        **dict.fromkeys(("total_steps", "started_at", "finished_at")),
        "job_id": "job-1",
        "project": "vision",
        "status": state,
        "reason": "",
        "step": 5,
        "checkpoints": {"newest_step": None},
        "workers": [{}],
        "restarts": 0,
        "spec": msgspec.to_builtins(convert_spec(status.submission(resource()))),
        **fields,
    }


RUNNING = status.of_job(resource(), job("RUNNING"), "then")


def test_any_name_of_a_resource_makes_a_valid_job():
    assert convert_spec(status.submission(resource(name="a" * 62 + "-b"))).name == "a" * 62


def test_operator_tags_cannot_be_replaced_or_crowded_out():
    assert status.submission(resource(tags={status.UID_TAG: "2"}))["tags"][status.UID_TAG] == "1"
    with pytest.raises(InvalidSpec, match="30 at most"):
        status.submission(resource(tags=list(range(31))))


def test_a_checkpoint_changes_nothing():
    assert status.of_job(resource(RUNNING), job("CHECKPOINTING"), "now") == RUNNING


def test_a_failure_moves_only_its_conditions_and_warns():
    new = status.of_job(resource(RUNNING), job("FAILED", finished_at="now", restarts=3), "now")
    moved = {c["type"]: c["status"] for c in new["conditions"] if c["lastTransitionTime"] == "now"}
    assert moved == {"Running": "False", "Failed": "True"}
    told = [event[:2] for event in status.events(RUNNING, new)]
    assert told == [("Warning", "Restarted"), ("Warning", "Failed")]
    assert status.is_settled(resource(new))


def test_an_outage_rejects_nothing_forgets_nothing_and_is_told_once():
    error = Unavailable("no leader")
    assert status.of_error(resource(), error, "now")["phase"] == "Pending"
    new = status.of_error(resource(RUNNING), error, "now")
    assert (new["phase"], new["jobId"]) == ("Running", "job-1")
    assert status.events(RUNNING, new) == [("Warning", "Unavailable", "no leader")]
    assert not status.events(new, status.of_error(resource(new), error, "later"))
