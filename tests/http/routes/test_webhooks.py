"""The routes of webhooks. This node has no notifier, so nothing is sent."""

import pytest

from distroml.model.accounts import Role
from distroml.model.commands import CancelJob
from distroml.model.commands.webhooks import AllowWebhooks
from tests.builders import submit
from tests.http.callers import add_project, headers_of

URL = "https://hooks.example/hidden"


@pytest.fixture(autouse=True)
def _projects(node):
    node.apply(AllowWebhooks(add=("hooks.example",)))
    for name in ("vision", "speech"):
        add_project(node, name)
        node.apply(submit(f"job-{name}", project=name))


@pytest.mark.parametrize(("path", "field"), [("/api/webhooks", "url"), ("/api/jobs", "webhook")])
async def test_a_receiver_is_refused_until_it_is_allowed(api, path, field):
    wish = {field: "https://other.example/hidden"}
    refused = await api.call("POST", path, json=wish)
    assert (refused.status, refused.json["field"]) == (422, field)
    assert "distroml webhook allow other.example" in refused.json["detail"]
    await api.call("PATCH", "/api/webhooks/allowed", json={"add": ["Other.Example"]})
    assert (await api.call("POST", path, json=wish)).status == 201


async def test_repeated_requests_get_their_first_answers(api):
    for _ in range(2):
        await api.call("POST", "/api/webhooks", json={"url": URL}, headers={"Idempotency-Key": "a"})
    (one,) = (await api.get("/api/webhooks")).json["webhooks"]
    assert one["url"] == "https://hooks.example/..."
    for key, status in (("b", 204), ("b", 204), ("c", 404)):
        gone = await api.call(
            "DELETE", f"/api/webhooks/{one['webhook_id']}", headers={"Idempotency-Key": key}
        )
        assert gone.status == status


@pytest.mark.parametrize(
    ("path", "wish", "status"),
    [
        ("", {"url": URL, "job_id": "job-vision"}, 201),
        ("", {"url": URL, "job_id": "job-speech"}, 404),
        ("", {"url": URL, "project": "vision"}, 403),
        ("", {"url": URL}, 403),
        ("/secret", {}, 200),
        ("/secret", {"project": "speech"}, 404),
        ("/secret", {"rotate": True}, 403),
    ],
)
async def test_who_submits_may_follow_jobs_and_not_change_the_project(
    api, node, path, wish, status
):
    headers = headers_of(node, vision=Role.SUBMIT)
    assert (
        await api.call("POST", f"/api/webhooks{path}", json=wish, headers=headers)
    ).status == status


async def test_a_project_neither_hears_nor_sees_nor_changes_what_is_of_another(api, node):
    vision, speech = headers_of(node, vision=Role.ADMIN), headers_of(node, speech=Role.ADMIN)
    made = await api.call("POST", "/api/webhooks", json={"url": URL}, headers=vision)
    for job_id in ("job-vision", "job-speech"):
        node.apply(CancelJob(job_id=job_id, reason="r"))
    path = f"/api/webhooks/{made.json['webhook_id']}"
    assert (await api.call("DELETE", path, headers=speech)).status == 404
    assert (await api.call("POST", f"{path}/test", headers=speech)).status == 404
    assert (await api.get("/api/webhooks", headers=speech)).json == {"webhooks": []}
    assert (await api.get("/api/webhooks/deliveries", headers=speech)).json == {"deliveries": []}
    (one,) = (await api.get("/api/webhooks/deliveries", headers=vision)).json["deliveries"]
    assert (one["job_id"], one["status"]) == ("job-vision", "PENDING")
