"""One torchft replica group that trains the same workload as ``bench.torchrun_ddp``.

``bench.torchft`` runs ``python -m torch.distributed.run ... -m bench.torchft_ddp --spec FILE`` once per group. The
script follows torchft's own example: it uses torchft's Manager, Gloo group and DistributedDataParallel, and gives each
group a fixed share of the data (like ``DistributedSampler``). It saves no checkpoints, since a live group supplies the
state. A group of several ranks shards its model with FSDP2, and torchft averages each shard's gradients across groups
(HSDP).

JSON lines on standard output report completed steps: the group, the number of participating groups, and the number of
batches trained so far (one per participating group and step).
"""

import argparse
import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torchft import DistributedDataParallel, Manager, ProcessGroupGloo

from bench.processes import die_with_parent
from bench.torchrun_ddp import ANNOUNCE_EVERY, Training, tell
from distroml.spec import JobSpec, parse_spec


class Surviving(DistributedDataParallel):  # type: ignore[misc]  # it has no types
    """torchft's DDP wrapper with a communication hook that survives a failed collective.

    The hook of torchft 0.2.0 fails an assertion when a Gloo collective fails, which also crashes the survivors. This
    hook leaves the failure to the manager, which learns of it through ``wait`` and discards the step.
    """

    @staticmethod
    def _comm_hook(state: Manager, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        state.allreduce(bucket.buffer()).wait()
        reduced: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        reduced.set_result(bucket.buffer())
        return reduced


def main() -> None:
    """Train ``--spec`` as the group that the environment names, until killed."""
    arguments = _parse()
    die_with_parent()
    spec = parse_spec(arguments.spec.read_bytes())
    torch.set_num_threads(1)
    group, groups = (int(os.environ[name]) for name in ("REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS"))
    attempt = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
    tell(pid=os.getpid(), rank=group, attempt=attempt)
    is_sharded = int(os.environ["WORLD_SIZE"]) > 1
    training = _sharded(spec, group, groups) if is_sharded else Training(spec, group, groups)
    model, optimizer = training.model, training.optimizer
    # Call state_dict only once. torchft requests the state from another thread, where FSDP2's state_dict would
    # interfere with a forward pass.
    weights = model.state_dict()

    def load_state_dict(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optim"])

    timeout = timedelta(milliseconds=arguments.timeout_ms)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        load_state_dict=load_state_dict,
        state_dict=lambda: {"model": weights, "optim": optimizer.state_dict()},
        min_replica_size=arguments.min_groups,
        replica_id=f"group_{group}",
        hostname="127.0.0.1",
        timeout=timeout,
        heartbeat_interval=timedelta(milliseconds=arguments.heartbeat_ms),
        init_sync=False,  # all start from the same seed
    )
    module = model if is_sharded else Surviving(manager, model)

    reported_groups, discarded = 0, 0
    while manager.current_step() < training.total_steps:
        # torchft's optimizer wrapper makes the same calls, but does not report whether the step committed.
        manager.start_quorum()
        optimizer.zero_grad(set_to_none=True)
        # A discarded step is repeated with the same samples, which favors torchft more than skipping them.
        training.loss(module, manager.current_step()).backward()
        if is_sharded:
            _average(manager, model)
        if not manager.should_commit():
            discarded += 1
            reported_groups = 0
            continue
        optimizer.step()
        step, taking_part = manager.current_step(), manager.num_participants()
        if taking_part != reported_groups or step % ANNOUNCE_EVERY == 0:
            reported_groups = taking_part
            tell(
                step=step,
                rank=group,
                attempt=attempt,
                groups=taking_part,
                batches=manager.batches_committed(),
                discarded=discarded,
            )


def _sharded(spec: JobSpec, group: int, groups: int) -> Training:
    # Imported lazily so that it does not slow down the restart of a single-rank group.
    from bench.strategies.torchrun_fsdp import shard

    dist.init_process_group("gloo")
    rank, shards = dist.get_rank(), dist.get_world_size()
    return Training(spec, group * shards + rank, groups * shards, shard)


def _average(manager: Manager, model: torch.nn.Module) -> None:
    """Average this rank's shards of the gradients over the groups."""
    for work in [manager.allreduce(parameter.grad.to_local()) for parameter in model.parameters()]:
        work.wait()


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="torchft's DDP on a DistroML job specification")
    parser.add_argument("--spec", type=Path, required=True, help="JobSpec as JSON")
    parser.add_argument("--timeout-ms", type=int, required=True, help="of a collective")
    parser.add_argument("--heartbeat-ms", type=int, required=True, help="between heartbeats")
    parser.add_argument("--min-groups", type=int, required=True, help="least groups of a step")
    return parser.parse_args()


if __name__ == "__main__":
    main()
