"""Notifications from real nodes, whose leader changes and dies."""

import asyncio

import pytest
import standardwebhooks

from distroml.cli.main import run
from tests.runtime.integrations.webhooks.receiver import receiving

pytestmark = pytest.mark.slow


async def test_each_webhook_is_accepted_once_across_leader_changes(start_cluster, capsys):
    async with (
        start_cluster(slots=0) as cluster,
        cluster.client() as client,
        receiving() as receiver,
    ):

        async def command(*words, code=0):
            assert (
                await asyncio.to_thread(run, ["--url", ",".join(cluster.urls), "webhook", *words])
                == code
            )
            return capsys.readouterr().out

        async def ended_job():
            job_id = (await client.submit({"webhook": receiver.url}))["job_id"]
            await client.cancel(job_id)
            return job_id

        async def until(job_id, what, holds):
            await cluster.until(
                lambda: client.deliveries(job_id=job_id),
                lambda page: any(map(holds, page["deliveries"])),
                what,
                timeout_s=90,
            )

        await command("allow", receiver.address)
        secret = (await command("secret")).strip()

        receiver.may_answer.clear()
        first = await ended_job()
        await until(first, "a request that is under way", lambda _: bool(receiver.heard))
        await client.transfer_leadership()
        receiver.may_answer.set()
        await until(first, "its delivery", lambda one: one["status"] == "DELIVERED")

        receiver.status = 503
        second = await ended_job()
        await until(second, "a failed attempt", lambda one: "503" in one["result"])
        cluster.nodes[await cluster.leader()].kill()
        await cluster.leader()
        receiver.status = 204
        await until(second, "its delivery", lambda one: one["status"] == "DELIVERED")

        verify = standardwebhooks.Webhook(secret).verify
        taken = [verify(body, headers) for body, headers, status in receiver.heard if status == 204]
        assert [one["data"]["job_id"] for one in taken] == [first, second]

        hook = (await command("add", receiver.url, "--on", "failed")).split()[0]
        assert "job.failed" in await command("ls")
        receiver.status = 404
        assert await command("test", hook, code=1) == "FAILED: responded with 404\n"
        assert "hidden-path" not in await command("deliveries")
        await command("rm", hook)
        assert "nowhere" in await command("allow", receiver.address, "--undo")
        await command("add", receiver.url, code=2)
