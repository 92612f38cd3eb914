"""``docs/cluster/backup.md``."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.client.calls.backups import verify_backup
from distroml.errors import InvalidRequest, NotFound, PermissionDenied, StoreError
from distroml.local_cluster import LocalCluster, LocalNode
from distroml.model import trees
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.opening import Stores
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, long_spec, until_status
from tests.operations.procedures import Procedure, ended, voters
from tests.runtime.integrations.webhooks.receiver import receiving
from tests.runtime.storage.stores.object_server import BUCKET, CREDENTIALS, object_server

pytestmark = pytest.mark.slow

GATED = "tests.integration.gated:Gated"
SCRIPT = """
import os, time
from pathlib import Path

saved = Path("step.txt")
step = int(saved.read_text()) if saved.exists() else 0
print("begins at", step, flush=True)
while step < 40:
    if (gate := int(Path(os.environ["GATE"]).read_text() or 0)) > step:
        saved.write_text(str(step := min(gate, 40)))
    time.sleep(0.05)
"""


async def until_saved(cluster: LocalCluster, client: AsyncClient, job_id: str, step: int) -> None:
    await cluster.until(
        lambda: client.checkpoints(job_id),
        lambda answer: step in [one["step"] for one in answer["checkpoints"]],
        f"the checkpoint of step {step}",
        timeout_s=90.0,
    )


async def until_written(cluster: LocalCluster, client: AsyncClient, job_id: str, text: str) -> None:
    async def kept() -> str:
        await client.download_file(job_id, "step.txt", cluster.directory / "got")
        return (cluster.directory / "got").read_text()

    await cluster.until(kept, text.__eq__, f"the script to save {text}", timeout_s=60.0)


async def rejoin(cluster: LocalCluster, founder: LocalNode, node: LocalNode) -> None:
    local = {"/var/lib/distroml": node.data_dir, "a": founder.name, "b": node.name}
    local |= {"gpu-1:7101": founder.peer_address, "gpu-2:7101": node.peer_address}
    node.drop_flag("--peers")
    with Procedure("cluster/backup.md", "Bringing the others back", cluster, local) as page:
        await page.run("mv")
        await page.start(node.name)
        await page.run("distroml voter add")


async def test_jobs_go_on_from_a_backup_and_later_files_stay(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    (gate := tmp_path / "gate").write_text("15")
    for name in ("code", "bucket"):
        (tmp_path / name).mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT)
    bucket = f"file://{tmp_path}/bucket"

    def spec(store: str) -> dict[str, Any]:
        saving = {"every_n_steps": 10, "keep_last": 1, "store": store}
        fields = {"checkpointing": saving, "max_restarts": 0, "env": {"GATE": str(gate)}}
        return long_spec(steps=40, workers=1, entrypoint=GATED, **fields)

    async with (
        start_cluster(slots=[3, 0, 0], auth=True, arguments=SLOW_NODES) as cluster,
        cluster.client() as client,
    ):
        a, b, c = cluster.nodes.values()
        script = {"script": "python train.py", "code": await client.upload_code(tmp_path / "code")}
        script |= {"resources": {"workers": 1}, "env": {"GATE": str(gate)}, "max_restarts": 0}
        specs = (spec("local"), spec(bucket), script | {"checkpointing": {"store": bucket}})
        local, shared, scripted = [(await client.submit(one))["job_id"] for one in specs]
        await until_saved(cluster, client, local, 10)
        await until_saved(cluster, client, shared, 10)
        await until_written(cluster, client, scripted, "15")
        reader = await client.create_token("reader", roles={"default": "read"})
        async with cluster.client(token=reader["token"]) as other:
            with pytest.raises(PermissionDenied):
                await other.backup(tmp_path / "stolen.tar")

        # The node that is asked has nothing itself.
        for directory in c.store_dir.iterdir():
            shutil.rmtree(directory)
        with Procedure("cluster/backup.md", "Making a backup", cluster) as page:
            assert "Not in it: the values of secrets" in await page.run(DISTROML_URL=c.url)
            assert "verified" in await page.run(DISTROML_URL="http://127.0.0.1:1")
            assert json.loads(await page.run("tar"))["jobs"] == 3
        assert (cluster.directory / "cluster.tar").stat().st_mode & 0o777 == 0o600
        assert "begin-backup" in str(await client.audit())

        # The cluster goes on, to the results of calm runs, and is lost.
        await client.revoke_token(reader["token_id"])
        gate.write_text("40")
        calm = {one: await client.wait(one, timeout_s=90) for one in (local, shared, scripted)}
        later = await client.submit(script)
        await client.wait(later["job_id"], timeout_s=90)
        logs = b.data_dir / "history" / later["job_id"]
        await cluster.until(
            lambda: asyncio.to_thread(
                lambda: sum(one.stat().st_size for one in logs.glob("*.seg"))
            ),
            bool,
            "logs",
        )
        for node in (a, b, c):
            node.power_off()
        blob = BlobDirectory(b.store_dir / "blobs").put_bytes(b"of a later job")
        shutil.rmtree(a.data_dir)

        places = {"gpu-1:7101": a.peer_address, "cluster.tar": cluster.directory / "cluster.tar"}
        with Procedure("cluster/backup.md", "Restoring", cluster, places) as page:
            await page.start("a")
        for job_id, source in ((local, 10), (shared, 40)):
            job = await until_status(cluster, client, job_id, "COMPLETED", "FAILED")
            assert job["result"], job["reason"]
            assert job["result"]["state_digest"] == calm[job_id]["result"]["state_digest"]
            (incident,) = (await client.incidents(job_id))["incidents"]
            assert "restored from its backup" in incident["reason"]
            assert incident["resume_step"] == source
        await until_status(cluster, client, scripted, "COMPLETED")
        said = str(await client.logs(scripted))
        assert "begins at 0" in said
        assert "begins at 40" in said
        with pytest.raises(NotFound):
            await client.job(later["job_id"])
        async with cluster.client(token=reader["token"]) as other:
            assert (await other.whoami())["name"] == "reader"

        await client.label(local, notes="after the restore")
        await a.stop()
        a.start()
        await cluster.wait_ready("a")
        assert (await client.job(local))["notes"] == "after the restore"

        await client.confirm_restore()
        assert "confirm-restore" in str(await client.audit())

        await rejoin(cluster, a, b)
        assert await voters(cluster) == ["a", "b"]
        assert any((b.data_dir / "unlisted" / later["job_id"]).iterdir())
        kept = b.store_dir / "unlisted" / blob
        await cluster.until(lambda: asyncio.to_thread(kept.exists), bool, "the blob to be kept")


def contents(directory: Path) -> dict[Path, bytes]:
    return {one: one.read_bytes() for one in directory.rglob("*") if one.is_file()}


async def test_a_drill_changes_nothing_of_the_original_until_it_is_confirmed(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    code, bucket, board = (tmp_path / name for name in ("code", "bucket", "board"))
    for directory in (code, bucket, board):
        directory.mkdir()
    (code / "train.py").write_text(SCRIPT)
    (gate := tmp_path / "gate").write_text("15")
    (open_gate := tmp_path / "open").write_text("40")
    store, file = {"store": f"file://{bucket}"}, tmp_path / "cluster.tar"

    def cluster_with(gate: Path, *flags: str) -> Any:
        return start_cluster(
            nodes=1, slots=5, environ={"GATE": str(gate)}, arguments=[*SLOW_NODES, *flags]
        )

    async with receiving() as receiver, cluster_with(gate) as live, live.client() as client:
        await client.allow_destinations(receiver.address)
        saving = store | {"every_n_steps": 10, "keep_last": 1}
        adapter = long_spec(
            steps=40, workers=1, entrypoint=GATED, checkpointing=saving, hang_limit_s=900
        )
        script = {"script": "python train.py", "code": await client.upload_code(code)}
        script |= {"resources": {"workers": 1}, "checkpointing": store, "webhook": receiver.url}
        adapters, scripts = [], []
        for is_queued in (False, True):
            if is_queued:
                await client.change_project("default", quota={"slots": 2})
            adapters.append((await client.submit(adapter))["job_id"])
            scripts.append((await client.submit(script))["job_id"])
            await until_saved(live, client, adapters[0], 10)
            await until_written(live, client, scripts[0], "15")
        short = await client.submit(long_spec(steps=10, workers=1, checkpointing=saving))
        await client.backup(file, files=True)
        await client.change_project("default", quota={"slots": 5})
        await client.wait(short["job_id"], timeout_s=120)
        gate.write_text("25")
        for one, other in zip(adapters, scripts, strict=True):
            await until_saved(live, client, one, 20)
            await until_written(live, client, other, "25")

        # While the original is frozen, every change in the bucket is the drill's.
        live.nodes["a"].signal(signal.SIGSTOP)
        before = contents(bucket)
        async with cluster_with(open_gate, f"--restore={file}") as drill, drill.client() as copy:
            tracked = await copy.submit(
                script | {"tracking": {"tensorboard": {"directory": str(board)}}}
            )
            results = [
                await copy.wait(one, timeout_s=120)
                for one in (*adapters, *scripts, short["job_id"], tracked["job_id"])
            ]
            assert {one["status"] for one in results} == {"COMPLETED"}
            for one in scripts:
                assert "begins at 25" in str(await copy.logs(one))
            added = str(contents(bucket).keys() - before.keys())
            assert "step_00000030" in added
            assert short["job_id"] not in added, "it had saved its last step"
            assert "step_00000020" not in added, "both adapters resumed from there"
            await copy.remove(scripts[0])
            await copy.free_leftovers(scripts[0])
            await drill.nodes["a"].stop()
            drill.nodes["a"].start()
            await drill.wait_ready("a")
            assert "run 'distroml restore confirm'" in drill.nodes["a"].log_tail()

            with Procedure("cluster/backup.md", "Confirming a restore", drill) as page:
                shown = await page.run()
                assert all(
                    one in shown for one in (str(bucket), scripts[0], "Webhooks", "trackers")
                )
                assert before.items() <= contents(bucket).items()
                assert (receiver.heard, contents(board)) == ([], {})

                live.nodes["a"].signal(signal.SIGCONT)
                gate.write_text("40")
                for one in (*scripts, *adapters):
                    job = await client.wait(one, timeout_s=120)
                    assert job["status"] == "COMPLETED"
                    if one in adapters:
                        digests = {it["result"]["state_digest"] for it in (job, *results[:2])}
                        assert len(digests) == 1
                live.nodes["a"].power_off()
                assert "is confirmed" in await page.run()

            def has_acted() -> bool:
                is_deleted = not any(bucket.glob(f"{scripts[0]}/*/files"))
                return (
                    is_deleted and tracked["job_id"] in str(receiver.heard) and any(board.iterdir())
                )

            await drill.until(lambda: asyncio.to_thread(has_acted), bool, "what was held back")


@pytest.fixture
def s3_url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with object_server() as endpoint:
        yield f"s3://{BUCKET}/restored?endpoint={endpoint}"


async def test_later_saves_and_later_jobs_are_found_in_a_bucket(
    start_cluster: StartCluster, tmp_path: Path, s3_url: str
) -> None:
    (tmp_path / "code").mkdir()
    per_rank = SCRIPT.replace('"step.txt"', '["step.txt", "other.txt"][int(os.environ["RANK"])]')
    (tmp_path / "code/train.py").write_text(per_rank)
    (gate := tmp_path / "gate").write_text("15")
    store, saving = Stores(tmp_path / "unused").of(s3_url), {"store": s3_url}
    environ = {"GATE": str(gate), **CREDENTIALS}

    async def stored() -> str:
        return " ".join(await asyncio.to_thread(store.list, ""))

    async with (
        start_cluster(
            nodes=1, learners=1, slots=1, environ=environ, arguments=SLOW_NODES
        ) as cluster,
        cluster.client("a") as client,
    ):
        a, learner = cluster.nodes.values()
        script = {"script": "python train.py", "code": await client.upload_code(tmp_path / "code")}
        script |= {"checkpointing": saving, "standby": False}
        on_both = (await client.submit(script | {"resources": {"workers": 2}}))["job_id"]
        await until_written(cluster, client, on_both, "15")
        await client.backup(tmp_path / "b.tar", files=True)
        gate.write_text("40")
        await client.create_project("new")
        specs = (
            script | {"resources": {"workers": 1}, "project": "new"},
            long_spec(steps=10, workers=1, checkpointing=saving),
        )
        scripted, adapter = [(await client.submit(one))["job_id"] for one in specs]
        for job_id in (on_both, scripted, adapter):
            assert (await client.wait(job_id, timeout_s=120))["status"] == "COMPLETED"
        await cluster.until(stored, lambda paths: paths.count(".clusters/") == 3, "the records")
        sizes = {
            (one["owner"], one["project"]): one["size_bytes"]
            for one in (await client.storage())["items"]
            if one["owner"] != on_both and one["kind"] in ("files", "checkpoints")
        }
        for node in (a, learner):
            node.power_off()
            shutil.rmtree(node.data_dir)
        a.arguments += [f"--restore={tmp_path}/b.tar"]
        for node in (a, learner):
            node.start()
            await cluster.wait_ready(node.name)

        await until_status(cluster, client, on_both, "COMPLETED")
        assert str(await client.logs(on_both)).count("begins at 40") == 2
        left = [one for one in (await client.storage())["items"] if one["kind"] == "leftovers"]
        assert {(one["owner"], one["project"]): one["size_bytes"] for one in left} == sizes
        await until_written(cluster, client, scripted, "40")
        assert (await client.verify_checkpoint(adapter, 10))["ok"]
        await client.create_project("new")
        assert (await client.project("new"))["usage"]["stored_bytes"] == sizes[scripted, "new"]
        with Procedure(
            "cluster/backup.md", "Jobs from after the backup", cluster, {"JOB": scripted}
        ) as page:
            assert adapter in await page.run()
            assert "step.txt" in await page.run()
            assert "stay until an admin runs" in await page.run()
        assert scripted in await stored()
        await client.confirm_restore()
        await cluster.until(stored, lambda paths: scripted not in paths, "the deletion")
        await client.import_checkpoints(s3_url)
        assert (await client.job(adapter))["status"] == "COMPLETED"


async def test_a_backup_has_replicated_loose_files(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    writes = "bash -c 'mkdir ../out; printf weights > ../out/model.bin'"
    async with start_cluster(nodes=1, slots=1) as cluster, cluster.client() as client:
        await client.submit({"script": writes, "standby": False})
        listed = await cluster.until(
            lambda: client.storage(loose=True),
            lambda found: [one["loose"]["status"] for one in found["items"]] == ["replicated"],
            "the output's copy",
            timeout_s=90.0,
        )
        assert not (await client.backup(tmp_path / "b.tar", files=True))["missing"]["count"]
    async with start_cluster(
        nodes=1, slots=0, arguments=[f"--restore={tmp_path}/b.tar"]
    ) as cluster:
        local = {"NODE": "a", "ID": listed["items"][0]["loose"]["loose_id"]}
        with Procedure(
            "cluster/operate.md", "Files that only one node has", cluster, local
        ) as page:
            assert "replicated" in await page.run()
            await page.run_rest()
        assert (cluster.directory / "rescued/out/model.bin").read_text() == "weights"


async def test_a_backup_has_the_files_of_removed_jobs(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text("open('step.txt', 'w').write('40')")
    async with start_cluster(nodes=1, slots=1) as cluster, cluster.client() as client:
        script = {"script": "python train.py", "code": await client.upload_code(tmp_path / "code")}
        job_id = (await client.submit(script | {"resources": {"workers": 1}}))["job_id"]
        await client.wait(job_id, timeout_s=90)
        await client.remove(job_id)
        cluster.copies(f"blobs/{script['code']}")[0].unlink()
        assert not (await client.backup(tmp_path / "b.tar", files=True))["missing"]["count"]
    async with (
        start_cluster(nodes=1, slots=0, arguments=[f"--restore={tmp_path}/b.tar"]) as cluster,
        cluster.client() as client,
    ):
        await until_written(cluster, client, job_id, "40")


async def test_a_backup_says_which_files_no_node_gave(
    start_cluster: StartCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT)
    async with start_cluster(nodes=1, slots=0) as cluster, cluster.client() as client:
        code = await client.upload_code(tmp_path / "code")
        job = await client.submit({"script": "python train.py", "code": code})
        cluster.copies(f"blobs/{trees.name_of(SCRIPT.encode())}")[0].write_text("rotten")
        with Procedure("cluster/backup.md", "Making a backup", cluster) as page:
            for _ in range(2):
                assert f"Missing: job {job['job_id']}" in await page.run(exit_code=74)
            await page.run("tar")
        with pytest.raises(InvalidRequest, match="exists"):
            await client.backup(cluster.directory / "cluster.tar")
        with pytest.raises(StoreError, match="cannot be written"):
            await client.backup(tmp_path / "nowhere/b.tar")
        with tarfile.open(cluster.directory / "cluster.tar") as archive:
            assert f"store/blobs/{code}" in archive.getnames()
        monkeypatch.setenv("HOME", str(cluster.directory))
        assert verify_backup("~/cluster.tar")["jobs"] == 1


@pytest.mark.integration("voter")
@pytest.mark.parametrize("name", ["c", "l1"], ids=["voter", "learner"])
async def test_one_survivor_revives_the_cluster_and_fences_the_old_voters(
    start_cluster: StartCluster, name: str
) -> None:
    async with (
        start_cluster(learners=name == "l1", slots=0) as cluster,
        cluster.client(name) as client,
    ):
        a, b, survivor = (cluster.nodes[one] for one in ("a", "b", name))
        first = (await client.submit({}))["job_id"]
        survivor.kill()
        with Procedure("cluster/backup.md", "Reviving from one survivor", cluster) as page:
            assert await ended(cluster, await page.start(name, ready=False)) == 0
            said = survivor.log_tail()
            assert "It has 1 job." in said
            page.local["CODE"] = said.split()[-1]
            assert await ended(cluster, await page.start(name, ready=False)) == 2
        assert "not revived while these voters run: a, b" in survivor.log_tail()

        async with cluster.client("a") as old:
            lost = (await old.submit({}))["job_id"]
        for node in cluster.nodes.values():
            node.kill()
        survivor.start()
        await cluster.wait_ready(name)
        second = (await client.submit({}))["job_id"]
        assert await voters(cluster) == [name]

        for node in (a, b):  # a majority of the old voters
            node.start()
        for node in (a, b):
            assert await ended(cluster, node) == 1
        a.arguments += ["--revive", "show"]
        a.start()
        assert await ended(cluster, a) == 0
        assert "This node was fenced" in a.log_tail()
        await survivor.stop()
        survivor.start()
        await cluster.wait_ready(name)
        await rejoin(cluster, survivor, b)
        async with cluster.client("b") as rejoined:
            known = {job["job_id"] for job in (await rejoined.jobs())["jobs"]}
        assert known == {first, second}, lost


async def test_no_node_is_revived_beside_a_majority_that_its_flags_do_not_name(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(nodes=1, learners=2, slots=0) as cluster, cluster.client() as client:
        for name in ("l1", "l2"):
            await client.add_voter(name)
        a = cluster.nodes["a"]
        a.kill()
        for exit_code in (0, 2):
            a.arguments += ["--revive", a.log_tail().split()[-1] if exit_code else "show"]
            a.start()
            assert await ended(cluster, a) == exit_code
        assert "not revived while these voters run: l1, l2" in a.log_tail()
