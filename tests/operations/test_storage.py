"""A script's output beside its working directory is listed, fetched and given up, as the manual says."""

from __future__ import annotations

import asyncio

import pytest

from distroml.cli.commands.storage import warn_of_only_copies
from distroml.errors import Conflict, NotFound
from tests.integration.conftest import StartCluster
from tests.integration.jobs import until_status
from tests.operations.procedures import Procedure

pytestmark = pytest.mark.slow

WRITES = "bash -c 'mkdir ../out; printf weights > ../out/model.bin; ln -s model.bin ../out/last'"


async def test_loose_files_are_listed_fetched_and_given_up(
    start_cluster: StartCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    async with start_cluster(nodes=1, slots=1) as cluster, cluster.client() as client:
        node = cluster.nodes["a"]
        (node.data_dir / "unlisted").mkdir()
        (node.data_dir / "unlisted/log").write_text("of a later job")
        job = await client.submit({"script": WRITES, "standby": False})
        await until_status(cluster, client, job["job_id"], "COMPLETED")

        async def by_status() -> dict[str, str]:
            records = (one["loose"] for one in (await client.storage(loose=True))["items"])
            return {one["status"]: one["loose_id"] for one in records}

        ids = await cluster.until(by_status, lambda found: len(found) == 2, "the output's copy")
        assert (await client.project("default"))["usage"]["stored_bytes"] == len("weights")
        assert "only copy of loose files (1 file, 14 B)" in str(await client.doctor())
        assert (await client.nodes())["nodes"][0]["only_copies"] == 1
        await warn_of_only_copies(client, "a")
        assert f"{node.data_dir}/unlisted on a" in capsys.readouterr().err
        with pytest.raises(Conflict, match="storage copy"):
            await client.loose_files(ids["only-copy"])
        with pytest.raises(NotFound, match="no node 'z'"):
            await client.storage(node="z")

        local = {"NODE": "a", "ID": ids["replicated"]}
        with Procedure(
            "cluster/operate.md", "Files that only one node has", cluster, local
        ) as page:
            assert job["job_id"] in await page.run("distroml storage ls")
            assert ids["only-copy"] in await page.run("distroml storage copy")
            await page.run_rest()
        assert (cluster.directory / "rescued/out/last").read_text() == "weights"
        assert "only copy" not in str(await client.doctor())
        await cluster.until(
            lambda: asyncio.to_thread(lambda: list((node.data_dir / "runs").iterdir())),
            lambda left: not left,
            "the directory to go",
        )
