"""Disk faults: full, failing and slow disks, damaged checkpoints, and lost or stale data directories."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
from collections.abc import Collection, Iterator
from pathlib import Path

from chaos.cluster import ChaosNode
from chaos.faults.cluster import claim_vote
from chaos.faults.moments import POLL_S, checkpoint_directories
from chaos.faults.process import power_off
from chaos.faults.strike import Inflict, Inflicted, Strike, TakeBack, Unfit, repeat
from chaos.processes import Process, Role
from chaos.schedule import minority
from chaos.under_test.failpoints import Failpoints, SyncFault
from distroml.model.trees import is_name

RAFT, BLOBS = "raft", "blobs"
DYING_TIMEOUT_S = 10.0
_SOCKETS_AND_LOCKS = (".sock", "lock")


async def full(strike: Strike) -> Inflicted:
    """Fill a node's disk with a balloon file."""
    node = await strike.node()
    strike.strikes_now()
    taken = await asyncio.to_thread(node.disk.fill)

    async def take_back() -> None:
        node.disk.empty()

    return Inflicted(nodes=(node.name,), detail={"taken_bytes": taken}, take_back=take_back)


async def eaten(strike: Strike) -> Inflicted:
    """Keep the disk of one node or of all nodes full, like a job that never stops writing."""
    everywhere = strike.choice("node") == "all"
    nodes = list(strike.cluster.nodes.values()) if everywhere else [await strike.node()]
    strike.strikes_now()
    stop = repeat(lambda: [node.disk.fill() for node in nodes], POLL_S)

    async def take_back() -> None:
        await stop()
        for node in nodes:
            node.disk.empty()

    return Inflicted(nodes=tuple(node.name for node in nodes), detail={}, take_back=take_back)


async def sync_fails(strike: Strike) -> Inflicted:
    """Make fsync fail or stall for files in a node's data directory."""
    node, pause_s = await strike.node(), float(strike.planned.choices.get("pause_s", 0.0))
    fault = SyncFault(under=str(node.data_dir), error=pause_s == 0, pause_s=pause_s)
    detail: dict[str, object] = {"pause_s": pause_s} if pause_s else {"error": "EIO"}
    return fail(strike, [node], Failpoints(syncs=(fault,)), detail)


def fail(
    strike: Strike, nodes: list[ChaosNode], failpoints: Failpoints, detail: dict[str, object]
) -> Inflicted:
    """Set failpoints on nodes."""
    strike.strikes_now()
    for node in nodes:
        node.fail(strike.fault, failpoints)

    async def take_back() -> None:
        for node in nodes:
            node.heal(strike.fault)

    return Inflicted(nodes=tuple(n.name for n in nodes), detail=detail, take_back=take_back)


async def damage_shard(strike: Strike) -> Inflicted:
    """Delete, truncate or corrupt a checkpoint file, and restore it when the fault is healed."""
    path = _shard(strike)
    content = path.read_bytes()
    relative = Path(*path.parts[-5:])  # job, run, "checkpoints", step, file
    job_id = relative.parts[0]
    victims = await _workers_of(strike, job_id) if strike.choice("then_kill") else []
    strike.strikes_now()
    where = _damage(strike, path, content)
    killed = [victim.pid for victim in victims if victim.kill()]

    async def take_back() -> str:
        """Restore the file, retrying while other faults keep the store unavailable or full."""
        while True:
            if strike.cluster.store_dir.is_dir() and not path.parent.is_dir():
                return "the checkpoint was removed meanwhile"
            with contextlib.suppress(OSError):
                fresh = path.with_name(f".{path.name}.healed")
                fresh.write_bytes(content)
                fresh.replace(path)
                return ""
            await asyncio.sleep(POLL_S)

    return Inflicted(
        nodes=(),
        detail={
            "job_id": job_id,
            "step": int(path.parent.name.rpartition("_")[2]),
            "file": str(relative),
            "damage": where,
            "killed": killed,
        },
        take_back=take_back,
    )


def _shard(strike: Strike) -> Path:
    candidates = checkpoint_directories(strike.cluster.store_dirs)
    directories = [directory for directory in candidates if any(directory.glob("*.safetensors"))]
    if strike.choice("checkpoint") == "newest":
        newest = {directory.parent: directory for directory in directories}
        directories = list(newest.values())
    directory = strike.one_of(directories, "checkpoint in the store")
    return strike.one_of(sorted(directory.glob("*.safetensors")), f"file in {directory.name}")


def _damage(strike: Strike, path: Path, content: bytes) -> str:
    if strike.planned.kind == "shard-deleted":
        path.unlink()
        return "deleted"
    offset = int(strike.planned.pick * len(content))
    damaged = bytearray(content)
    if strike.planned.kind == "shard-truncated":
        del damaged[offset:]
    else:
        damaged[offset] ^= 1 << (offset % 8)
    path.write_bytes(damaged)
    return f"{strike.planned.kind.removeprefix('shard-')} at byte {offset} of {len(content)}"


async def _workers_of(strike: Strike, job_id: str) -> list[Process]:
    pids = {
        worker["pid"]
        for job in await strike.active_jobs()
        if job["job_id"] == job_id
        for worker in job["workers"]
    }
    return [worker for worker in strike.cluster.processes(Role.WORKER) if worker.pid in pids]


async def damage_blobs(strike: Strike) -> Inflicted:
    """Permanently corrupt all code and file blobs on one node, then kill a script to force a restart."""
    node = await who_may_forget(strike)
    scripts = await strike.processes(Role.SCRIPT, 1)
    strike.strikes_now()
    flipped = 0
    for path in (node.store_dir / BLOBS).rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # it was collected meanwhile
            if is_name(path.name) and (content := path.read_bytes()):
                with path.open("r+b") as file:
                    flipped += file.write(bytes([content[0] ^ 1]))
    if not flipped:
        raise Unfit(f"node {node.name} keeps no blob now")
    killed = [script.pid for script in scripts if script.kill()]
    return Inflicted(nodes=(node.name,), detail={"flipped": flipped, "killed": killed})


async def lose_directory(strike: Strike) -> Inflicted:
    """Power off a node and delete its data directory. ``who_may_forget`` limits this to a minority of the nodes."""
    node = await who_may_forget(strike)
    await claim_vote(strike, node, strike.cluster.unproven_voters)
    with _forgetting(node):
        await _off(strike, node)
        shutil.rmtree(node.data_dir)
    lost = sorted(strike.cluster.lost_directories)
    return Inflicted(nodes=(node.name,), detail={"lost": lost}, take_back=_return(strike, node))


async def who_may_forget(strike: Strike) -> ChaosNode:
    """Choose a node that may lose files: the scheduled one, or else one that has lost files before.

    At most a minority may lose files in one run. Each checkpoint has two replicas and there is no time to replace lost
    ones, so losing a second node's files would destroy checkpoints.

    Raises:
        Unfit: no eligible node is running.
    """
    node, lost = await strike.node(), strike.cluster.lost_directories
    if node.name not in lost and len(lost) >= minority(len(strike.cluster.nodes)):
        running = [strike.cluster.nodes[name] for name in sorted(lost)]
        node = strike.one_of(
            [member for member in running if member.running],
            "node that lost files before, and runs",
        )
    lost.add(node.name)
    return node


async def stale_directory(strike: Strike) -> Inflicted:
    """Power off a node and roll back its data, except the Raft log, to before the agent's last restart.

    This hits at most a minority of the nodes in one run.
    """
    node, age_s = await who_may_forget(strike), float(strike.choice("age_s"))
    copy = _copy(strike, node, but={RAFT})
    if agent := node.agent():
        agent.kill()  # the next incarnation's number is not in the copy
    await asyncio.sleep(age_s)
    await _off(strike, node)
    _put_back(node, copy, but={RAFT})
    return Inflicted(nodes=(node.name,), detail={"age_s": age_s}, take_back=_return(strike, node))


async def restore_directory(strike: Strike) -> Inflicted:
    """Stop or kill a voter and restore an older copy of its data directory, including the Raft log.

    Any voter can be hit. Its checkpoints and blobs are rolled back only if it may lose files (see ``who_may_forget``).
    Otherwise they are preserved, as if they were on a separate disk.
    """
    cluster, node = strike.cluster, await strike.node()
    await claim_vote(strike, node, cluster.unproven_voters)
    if len(cluster.lost_directories) < minority(len(cluster.nodes)):
        cluster.lost_directories.add(node.name)
    preserved = set() if node.name in cluster.lost_directories else {node.store_dir.name}
    with _forgetting(node):
        copy = _copy(strike, node, but=preserved)
        await asyncio.sleep(float(strike.choice("age_s")))
        node.hold(strike.fault)
        if strike.choice("how") == "stopped" and (agent := node.agent()):
            agent.signal(signal.SIGTERM)
            ends_s = cluster.clock() + DYING_TIMEOUT_S
            while agent.alive and cluster.clock() < ends_s:  # noqa: ASYNC110 - no exit event to await
                await asyncio.sleep(POLL_S)
        await _off(strike, node)
        _put_back(node, copy, but=preserved)
    detail = {"kept": sorted(preserved)}
    return Inflicted(nodes=(node.name,), detail=detail, take_back=_return(strike, node))


@contextlib.contextmanager
def _forgetting(node: ChaosNode) -> Iterator[None]:
    node.is_to_forget = True
    try:
        yield
    finally:
        node.is_to_forget = False


def _copy(strike: Strike, node: ChaosNode, *, but: Collection[str]) -> Path:
    """Copy the data directory, except the entries in ``but``, while the agent is suspended."""

    def left_out(directory: str, names: list[str]) -> list[str]:
        is_top = Path(directory) == node.data_dir
        return [
            name
            for name in names
            if (is_top and name in but)
            or name.endswith(_SOCKETS_AND_LOCKS)
            or _is_channel(Path(directory, name))
        ]

    def copy_file(source: str, target: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # the workers are still running
            shutil.copy2(source, target)

    copy, agent = node.disk.path / f"older-{strike.fault}", node.agent()
    if agent is None or not agent.signal(signal.SIGSTOP):
        raise Unfit(f"node {node.name} has just ended")
    try:
        shutil.copytree(
            node.data_dir, copy, symlinks=True, ignore=left_out, copy_function=copy_file
        )
    except shutil.Error as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise Unfit(f"the data directory could not be copied: {str(error)[:200]}") from None
    finally:
        agent.signal(signal.SIGCONT)
    return copy


def _put_back(node: ChaosNode, copy: Path, *, but: Collection[str]) -> None:
    for entry in node.data_dir.iterdir():
        if entry.name not in but:
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    for entry in copy.iterdir():
        entry.rename(node.data_dir / entry.name)
    copy.rmdir()


def _is_channel(path: Path) -> bool:
    return path.is_fifo() or path.is_socket()


async def _off(strike: Strike, node: ChaosNode) -> None:
    """Power off the node, hold it down, and wait until all of its processes are gone."""
    strike.strikes_now()
    node.hold(strike.fault)
    async with asyncio.timeout(DYING_TIMEOUT_S):
        while power_off([node]):  # noqa: ASYNC110 - no exit event to await
            await asyncio.sleep(POLL_S)


def _return(strike: Strike, node: ChaosNode) -> TakeBack:
    async def take_back() -> None:
        node.let_go(strike.fault)
        if not node.held:
            node.start()

    return take_back


INFLICT: dict[str, Inflict] = {
    "disk-full": full,
    "disks-eaten": eaten,
    "sync-error": sync_fails,
    "sync-slow": sync_fails,
    "shard-deleted": damage_shard,
    "shard-truncated": damage_shard,
    "shard-flipped": damage_shard,
    "blobs-flipped": damage_blobs,
    "directory-lost": lose_directory,
    "directory-stale": stale_directory,
    "directory-restored": restore_directory,
}
