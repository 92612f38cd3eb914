"""Rules for which of this node's GPUs a job's processes can see and open. Pure.

A result of None means no restriction, for example because the node's GPUs are unknown.
"""

from __future__ import annotations

from collections.abc import Iterator

from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, Generation, Job, Node
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.spec.gpus import VISIBLE_GPUS


class GpuAccess:
    """The GPU visibility and permissions of jobs on the node ``own``, for one cluster state.

    ``unrequested`` selects the GPUs that are visible to a job that requested none: ``free``, ``all`` or ``none``.
    """

    def __init__(self, state: ClusterState, own: Node, unrequested: str = "free") -> None:
        self._own, self._unrequested = own, unrequested
        self._given: dict[str, str] = {}
        """The id of the job that each GPU is assigned to. Ranks take precedence over spares."""
        jobs = [job for job in state.jobs.values() if job.status in ASSIGNED] if own.gpus else []
        for job in jobs:
            for generation in filter(None, (job.generation, job.outgoing)):
                self._given |= dict.fromkeys(self._of_ranks(generation), job.job_id)
        for job in sorted(jobs, key=lambda job: (-job.spec.priority, job.submit_index)):
            for uuid in self._of_spares(job.generation) if job.generation else ():
                self._given.setdefault(uuid, job.job_id)

    def is_anothers(self, uuid: str, job: Job) -> bool:
        """Return whether the GPU is assigned to a job other than ``job``."""
        return self._given.get(uuid, job.job_id) != job.job_id

    def visible(self, job: Job, gpu: str) -> tuple[str, ...] | None:
        """Return the GPUs visible to a worker that is assigned ``gpu``, or None for all of them.

        Workers with a GPU see those of their job's local ranks, in local rank order. They share one list, so that
        ``cuda:LOCAL_RANK`` is each worker's own GPU and NCCL can use the links between them.
        """
        if gpu and job.generation is not None:
            ranks = tuple(self._of_ranks(job.generation))
            if job.spec.script is None:
                # CUDA truncates the list at the first missing GPU, and an adapter needs no fixed index.
                ranks = tuple(uuid for uuid in ranks if uuid == gpu or self._is_usable(uuid))
            return ranks if gpu in ranks else (*ranks, gpu)
        if job.spec.backend == "nccl" or job.spec.names_gpus or not self._own.gpus:
            return None
        if self._unrequested == "none":
            return ()
        free = tuple(uuid for uuid in self._unassigned(job) if self._is_usable(uuid))
        return None if self._unrequested == "all" or len(free) == len(self._own.gpus) else free

    def allowed(self, job: Job) -> frozenset[str] | None:
        """Return the GPUs that an isolated job may open, or None for all of them.

        Permission is per job, because ranks open each other's GPUs to share memory.
        """
        own = {
            uuid
            for generation in filter(None, (job.generation, job.outgoing))
            for uuid in (*self._of_ranks(generation), *self._of_spares(generation))
        }
        if own:
            return frozenset(uuid for uuid in own if not self.is_anothers(uuid, job))
        if str(job.spec.env.get(VISIBLE_GPUS)) in ("", "-1"):
            # The job's environment hides all GPUs, for example because of a GPU quota.
            return frozenset()
        if job.spec.backend == "nccl" or job.spec.names_gpus:
            is_free = not self._given or self._unrequested == "all"
            return None if is_free else frozenset(self._unassigned(job))
        visible = self.visible(job, "")
        return None if visible is None else frozenset(visible)

    def note_for(self, job: Job, gpu: str) -> str:
        """Return a startup notice for a script that may expect a GPU but has none; otherwise empty."""
        spec, count = job.spec, len(self._own.gpus or ())
        if gpu or spec.script is None or spec.names_gpus:
            return ""
        if spec.is_given_gpus:
            return f"the GPUs of node {self._own.name} are not known, so none is assigned: the script sees all of them, as other jobs do"
        if not count or is_dataset_job(spec):
            return ""
        visible = self.visible(job, "")
        seen = count if visible is None else len(visible)
        risk = "other jobs may be given those" if seen else "it computes on the CPU, if at all"
        return (
            f"this job asks for no GPU, and sees {seen or 'none'} of the {count} of node {self._own.name}; {risk}. "
            "For a GPU of its own in each worker, submit it with --gpus-per-worker 1"
        )

    def _of_ranks(self, generation: Generation) -> Iterator[str]:
        here = (member for member in generation.members if member.node == self._own.name)
        return filter(None, map(generation.gpu_of, here))

    def _of_spares(self, generation: Generation) -> Iterator[str]:
        here = (member for member in generation.spares if member.node == self._own.name)
        return filter(None, map(generation.gpu_of, here))

    def _unassigned(self, job: Job) -> Iterator[str]:
        return (gpu.uuid for gpu in self._own.gpus or () if not self.is_anothers(gpu.uuid, job))

    def _is_usable(self, uuid: str) -> bool:
        gpu = self._own.gpu(uuid)
        return gpu is not None and gpu.is_usable
