"""The agent believes a worker about its own job only."""

import asyncio
import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from distroml.common.host.isolation.sandbox_plan import User
from distroml.common.host.isolation.users import Peer
from distroml.errors import InvalidTree, StoreError
from distroml.model import FolderPart, trees
from distroml.model.commands import CommitFolder
from distroml.model.reports import ShardFact
from distroml.runtime.agent.assignment import SupervisorSettings
from distroml.runtime.agent.processes.confinement import Confinement, violation
from distroml.runtime.checkpoint.replicas.for_workers import WorkerReplication
from distroml.runtime.checkpoint.replicas.wire import File
from distroml.runtime.control.messages import KeepFolder, NeedCheckpoint, Parked, ShardDurable
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.workspace.isolation import checkpoints
from distroml.runtime.workspace.isolation.checkpoints import CheckpointHandover
from distroml.runtime.workspace.isolation.files import FileHandover
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes
from distroml.runtime.workspace.isolation.settings import IsolationSettings
from tests.builders import Log, checkpoint, running

LOG = running(Log())
JOB = LOG.job()
NAME = "ab" * 32
SHARD = File(f"{checkpoint(3).directory}/worker_0.safetensors", NAME, 5)
SHARD_FACT = ShardFact(
    step=1, cursor=None, rank=0, file="worker_0.safetensors", size_bytes=1, sha256=NAME
)
PART = FolderPart(node="a", node_rank=0, sequence=1, tree=NAME)
COMMIT = CommitFolder(job_id=JOB.job_id, generation=1, since=1, base="", node_count=1, part=PART)


@pytest.fixture
def sandboxes(tmp_path):
    users = {"default": User(name="job", uid=os.getuid(), gid=os.getgid())}
    return Sandboxes(
        IsolationSettings(users=users), node="a", data_dir=tmp_path, store_dir=tmp_path
    )


@pytest.fixture
def run_dir(tmp_path):
    return tmp_path / "runs" / JOB.run_id


async def test_the_name_of_a_blob_is_not_enough_to_commit_it(sandboxes, run_dir, tmp_path):
    node, own = BlobDirectory(tmp_path / "blobs"), BlobDirectory(run_dir / "blobs")
    foreign, handover = node.put_bytes(b"private"), FileHandover(sandboxes, node)
    tree = own.put_tree(trees.tree_of([trees.Entry(path="file", blob=foreign, size_bytes=7)]))
    with pytest.raises(FileNotFoundError):
        await handover.take(JOB, [tree])
    own.path(foreign).write_bytes(b"guessed")
    with pytest.raises(InvalidTree):
        await handover.take(JOB, [tree])
    assert node.verify(foreign)
    assert not node.has(tree)

    own.put_bytes(b"private")
    superseded = own.put_bytes(b"superseded")
    for name in (foreign, superseded):
        os.utime(own.path(name), (0, 0))
    await handover.take(JOB, [tree])
    assert set(node.listing()) == set(own.listing()) == {foreign, tree}


@pytest.mark.parametrize("stages", [True, False])
async def test_a_shard_is_taken_whole_and_older_copies_go(
    sandboxes, run_dir, tmp_path, monkeypatch, stages
):
    monkeypatch.setattr(checkpoints, "MAX_ATTEMPTS", 1)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "absent"))  # /tmp is often small
    store, own = FileStore(tmp_path / "store"), FileStore(run_dir / "store")
    plain = SimpleNamespace(size=store.size, put_if_absent=store.put_if_absent)
    handover = CheckpointHandover(sandboxes, Stores(store if stages else plain))
    paths = [f"{checkpoint(step).directory}/worker_0.safetensors" for step in (1, 2, 3)]
    for path in paths:
        own.put_if_absent(path, [b"shard"])
    with pytest.raises(StoreError, match="fewer than"):
        await handover.take(JOB, replace(SHARD, size_bytes=6))
    assert store.list("") == []
    await handover.take(replace(JOB, checkpoints=(checkpoint(2),)), SHARD)
    assert store.read(SHARD.path) == b"shard"
    assert own.list("") == paths[1:]


async def test_a_checkpoint_of_another_job_is_not_given(sandboxes, tmp_path):
    handover = CheckpointHandover(sandboxes, Stores(tmp_path))
    workers = WorkerReplication(None, object(), lambda: LOG.state, handover=handover)
    answer = asyncio.get_running_loop().create_future()
    workers.supply(
        NeedCheckpoint(number=1, checkpoint=checkpoint(1)), answer.set_result, JOB.job_id
    )
    assert "has no such checkpoint" in (await asyncio.wait_for(answer, 30)).problem


@pytest.mark.parametrize(
    "message",
    [
        KeepFolder(commit=replace(COMMIT, job_id="other")),
        KeepFolder(commit=replace(COMMIT, part=replace(PART, node="b"))),
        KeepFolder(commit=replace(COMMIT, base="../key")),
        ShardDurable(generation=1, shard=replace(SHARD_FACT, file="../key")),
        ShardDurable(generation=1, shard=replace(SHARD_FACT, step=10**12)),
        Parked(generation=1, step=1, at=0, reason="x" * 100_000),
    ],
)
def test_messages_that_reach_beyond_the_job(message):
    assert not violation(KeepFolder(commit=COMMIT), JOB.job_id, "a")
    assert not violation(ShardDurable(generation=1, shard=SHARD_FACT), JOB.job_id, "a")
    assert violation(message, JOB.job_id, "a")


@pytest.mark.parametrize(
    ("known_pid", "peer", "is_genuine"),
    [
        (7, Peer(7, 1, 1), True),
        (None, Peer(7, 1, 1), True),
        (7, Peer(8, 1, 1), False),
        (None, Peer(7, 2, 2), False),
    ],
)
def test_the_kernel_says_who_connects(sandboxes, tmp_path, known_pid, peer, is_genuine):
    settings = SupervisorSettings(
        node="a", incarnation=1, host="", data_dir=tmp_path, store_dir=tmp_path
    )
    local = SimpleNamespace(group=known_pid, uid=1, adopted=False)
    link = SimpleNamespace(pid=7, peer=peer, hello=SimpleNamespace(starter=None))
    assert Confinement(settings, sandboxes).is_genuine(link, local) == is_genuine
