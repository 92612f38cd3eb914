"""Each step reaches a tracker once, and what goes wrong is said."""

import asyncio
import random

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from distroml.model import NodeStatus
from distroml.model.commands import CancelJob, SetNodeStatus
from distroml.model.commands.housekeeping import LabelJob
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.trackers import rows, service
from distroml.runtime.integrations.trackers.follower import GIVE_UP_S, RECORDS_TIMEOUT_S
from distroml.runtime.integrations.trackers.wandb import site_of
from distroml.spec.labels import LabelChange
from distroml.spec.tracking import Mlflow, TrackerStatus, Tracking, Wandb
from tests.builders import form, members, node, submit
from tests.runtime.integrations.trackers.rig import RUN, Rig, constant
from tests.runtime.integrations.trackers.wandb_server import KEY, WandbServer


@pytest.fixture
async def server():
    async with WandbServer() as started:
        yield started


@pytest.fixture
def rig(tmp_path, server):
    return Rig(tmp_path, Wandb(project="p", url=server.address))


def away():
    return web.Response(status=503)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(8))
async def test_each_step_arrives_once_under_random_faults(rig, server, seed, monkeypatch):
    monkeypatch.setattr(rows, "BATCH_BYTES", 1000)
    draw, step, generation, made = random.Random(seed), 1, 1, set()
    rig.loses = lambda command: draw.random() < 0.2
    for _ in range(30):
        if draw.random() < 0.2:
            step, generation = draw.randint(1, step), generation + 1
        if draw.random() < 0.3:
            rig.change_leader()
        steps = range(step, step := step + draw.randint(1, 15))
        made.update(steps)
        rig.train(steps, generation, draw.randrange(2), loss=draw.random())
        server.answer = away if draw.random() < 0.2 else None
        former = rig.follower
        if draw.random() < 0.3:  # two nodes believe that they lead
            rig.change_leader()
            await asyncio.gather(former.turn(), rig.turn())
        await rig.turn()
    rig.loses, server.answer = lambda command: False, None
    await rig.finish()
    assert [step for step, _ in server.runs[RUN].points("loss")] == sorted(made)
    assert (rig.progress.step, rig.progress.incomplete) == (max(made), False)


async def test_late_records_fill_their_gap_and_repeated_steps_keep_their_value(rig, server):
    rig.train([1, 2])
    rig.train([5, 6], generation=2, loss=2.0)
    await rig.turn()
    rig.train([3, 4, 5])
    rig.train([2], generation=2, accuracy=0.5)
    await rig.finish()
    run = server.runs[RUN]
    assert run.points("loss") == constant([1, 2, 3, 4]) + constant([5, 6], 2.0)
    assert run.points("accuracy") == [(2, 0.5)]
    assert (run.summary["loss"], run.exit_code) == (2.0, 255)


async def test_rank_0_counts_even_if_another_is_a_moment_ahead(rig, server):
    rig.train([1], rank=1, loss=9.0, memory=3.0)
    await rig.turn()
    rig.train([1])
    await rig.finish()
    assert server.runs[RUN].points("loss") == [(1, 1.0)]
    assert server.runs[RUN].points("memory") == [(1, 3.0)]


async def test_a_new_leader_waits_for_records_but_not_for_ever(rig, tmp_path):
    rig.train([1, 2])
    await rig.turn_unconfirmed()
    rig.change_leader(history=HistoryStore(tmp_path / "empty"))
    await rig.turn()
    assert rig.progress.batch
    rig.now += RECORDS_TIMEOUT_S
    await rig.finish()
    assert rig.progress.incomplete


async def test_the_end_waits_for_the_last_records_of_a_lost_node(rig, server):
    rig.log.ok(node("b"))
    rig.log.ok(form("job-1", 1, members("b", "b")))
    rig.end()
    rig.log.ok(SetNodeStatus(name="b", incarnation=1, status=NodeStatus.LOST, reason="silent"))
    for _ in range(5):
        await rig.turn()
    rig.train([1])
    await rig.finish()
    assert server.runs[RUN].points("loss") == [(1, 1.0)]


async def test_records_that_were_evicted_first_are_reported(tmp_path, server):
    limits = HistoryLimits(segment_bytes=1024, metric_stream_bytes=4096)
    rig = Rig(tmp_path, Wandb(project="p", url=server.address), limits)
    for first in range(0, 500, 20):
        rig.train(range(first, first + 20))
    await rig.finish()
    assert (rig.progress.step, rig.progress.incomplete) == (499, True)


async def test_an_outage_is_one_entry_and_is_given_up_a_week_after_the_end(rig, server):
    server.answer = away
    rig.end()
    for _ in range(3):
        await rig.turn()
    assert (rig.progress.revision, rig.progress.status) == (1, TrackerStatus.RETRYING)
    rig.now += GIVE_UP_S
    await rig.turn()
    assert rig.progress.status is TrackerStatus.ABANDONED


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ({"status": 307, "headers": {"Location": "/graphql"}}, "redirects are not followed"),
        ({"text": "<html>Sign in</html>"}, "not how this tracker responds"),
        ({"text": '{"errors": [{"message": "no such team"}]}'}, "no such team"),
        (
            {"status": 403, "text": f"No entry for {KEY}\n"},
            "403; No entry for ***; check the secret",
        ),
        ({"text": " " * 5_000_000}, "responded with over"),
    ],
)
async def test_a_wrong_answer_is_explained(rig, server, answer, said):
    server.answer = lambda: web.Response(**answer)
    await rig.turn()
    assert said in rig.progress.error
    assert server.requests == 1


async def test_a_deleted_run_is_given_up_at_once(rig, server):
    await rig.turn()
    rig.train([1])
    server.answer = lambda: web.json_response({"error": "run was deleted"}, status=410)
    await rig.turn()
    assert rig.progress.status is TrackerStatus.ABANDONED
    assert "run was deleted" in rig.progress.error


async def test_wandb_gets_a_batch_every_15_seconds_and_the_last_one_at_once(rig, server):
    sent = []
    for step in range(1, 13):
        rig.train([step])
        await rig.turn()
        sent.append(rig.progress.step)
    assert sent == [1] * 5 + [6] * 5 + [11] * 2
    rig.end()
    await rig.turn()
    assert rig.progress.step == 12


@pytest.mark.parametrize(
    ("status", "headers", "pause_s"),
    [
        (429, {"RateLimit-Reset": "42.5"}, 42.5),
        (429, {"RateLimit-Reset": "nan"}, 30),
        (503, {"Retry-After": "9" * 400}, 3600),
        (503, {"RateLimit-Reset": "42"}, 0.5),
    ],
)
async def test_the_pause_that_a_server_asks_for_is_kept(rig, server, status, headers, pause_s):
    server.answer = lambda: web.Response(status=status, headers=headers)
    await rig.turn()
    assert rig.follower.due_s == rig.now + pause_s


async def test_what_people_set_in_wandb_outlasts_leaders_and_labels(tmp_path, server):
    target = Wandb(project="p", url=server.address)
    rig = Rig(tmp_path, target, tags={"draft": "", "data": "v2", "old": ""}, notes="ours")
    await rig.turn()
    fields = server.runs[RUN].fields
    theirs = {"displayName": "renamed", "notes": "theirs", "tags": ["draft", "data=v2", "best"]}
    fields |= theirs
    rig.change_leader()
    await rig.turn()
    assert theirs.items() <= fields.items()
    rig.log.ok(LabelJob(job_id="job-1", change=LabelChange(tags={"draft": None, "final": ""})))
    await rig.turn()
    assert (theirs | {"tags": ["data=v2", "best", "final"]}).items() <= fields.items()
    assert "distroml_job_id" in fields["config"]


@pytest.mark.parametrize(
    ("api", "site"),
    [
        ("api.wandb.ai", "wandb.ai"),
        ("api.forge.coreweave.com", "forge.coreweave.com/wandb"),
        ("forge.coreweave.com/api/wandb", "forge.coreweave.com/wandb"),
        ("api.ml.example.com", "app.ml.example.com"),
        ("wandb.example.com", "wandb.example.com"),
    ],
)
def test_links_lead_to_the_site_of_the_api(api, site):
    assert site_of(f"https://{api}") == f"https://{site}"


async def test_on_databricks_the_experiment_of_a_project_is_in_the_shared_folder(tmp_path):
    made = []

    async def databricks(request):
        if request.path.endswith("experiments/get-by-name"):
            return web.json_response({"error_code": "RESOURCE_DOES_NOT_EXIST"}, status=404)
        if request.path.endswith("experiments/create"):
            if not (name := (await request.json())["name"]).startswith("/"):
                said = "An experiment name must be an absolute path within the Databricks workspace"
                return web.json_response({"message": said}, status=400)
            made.append(name)
        run = {"info": {"experiment_id": "7", "run_id": "r"}, "data": {}}
        return web.json_response({"experiment_id": "7", "run": run})

    async with RawTestServer(databricks) as server:
        await Rig(tmp_path, Mlflow(url=f"http://127.0.0.1:{server.port}")).finish()
    assert made == ["/Shared/vision"]


async def test_only_the_secret_of_the_project_is_used(rig, server, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("WANDB_API_KEY", KEY)
    monkeypatch.setenv("DISTROML_SECRET_WANDB_API_KEY", KEY)
    rig.secret.rename(tmp_path / "secrets/WANDB_API_KEY")
    await rig.turn()
    assert "node 'a' has no secret WANDB_API_KEY for project 'vision'" in rig.progress.error
    assert server.requests == 0
    rig.secret.write_text("an-expired-key")
    await rig.turn()
    assert "responded with 401" in rig.progress.error
    assert "an-expired-key" not in rig.progress.error + caplog.text
    rig.secret.write_text(KEY)
    await rig.finish()


async def test_the_variables_of_a_job_stay_in_the_cluster(tmp_path, server):
    target = Wandb(project="p", url=server.address)
    await Rig(tmp_path, target, env={"HF_TOKEN": "a-token"}, params={"env.id": "Pong"}).turn()
    config = server.runs[RUN].fields["config"]
    assert "Pong" in config
    assert "a-token" not in config


async def test_with_accounts_both_the_name_and_its_address_must_be_allowed(tmp_path, server):
    rig = Rig(tmp_path, Wandb(project="p", url=f"http://localhost:{server.port}"))
    for allowed, said in (((), "is not allowed"), (("localhost",), "not a public address")):
        rig.secure(allowed=allowed)
        await rig.turn()
        assert said in rig.progress.error
    assert server.requests == 0
    rig.secure(allowed=("localhost", f"127.0.0.1:{server.port}"))
    await rig.finish()


async def test_a_silent_server_holds_up_no_other_project(rig, server, monkeypatch):
    monkeypatch.setattr(service, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setenv("DISTROML_SECRET_WANDB_API_KEY", KEY)
    callers = []

    async def until(holds):
        async with asyncio.timeout(25):
            while not holds():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    silent = await asyncio.start_server(lambda _, writer: callers.append(writer), "127.0.0.1")
    target = Wandb(project="p", url=f"http://127.0.0.1:{silent.sockets[0].getsockname()[1]}")
    for number in range(2 * service.MAX_TURNS):
        rig.log.ok(submit(f"other-{number}", tracking=Tracking(wandb=target)))
        rig.log.ok(CancelJob(job_id=f"other-{number}", reason="asked"))
    running = asyncio.create_task(service.TrackingService(rig.sources, lambda: True).run())
    try:
        await until(lambda: len(callers) >= service.MAX_TURNS_PER_TRACKER)
        rig.end()
        await until(lambda: rig.progress.status is TrackerStatus.FOLLOWING)
        assert len(callers) == service.MAX_TURNS_PER_TRACKER
    finally:
        running.cancel()
        for one in (*callers, silent):
            one.close()
