"""Which of this node's GPUs the processes of a job see, and which they may open. Pure.

None stands for all that the node itself has, as where its GPUs are not known.
"""

from __future__ import annotations

from collections.abc import Iterator

from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, Generation, Job, Node
from distroml.model.datasets.task_jobs import runs_the_program
from distroml.spec.gpus import VISIBLE_GPUS


class GpuAccess:
    """Of one node in one state; ``unrequested`` is its setting ``unrequested_gpus``."""

    def __init__(self, state: ClusterState, own: Node, unrequested: str = "free") -> None:
        self._own, self._unrequested = own, unrequested
        self._given: dict[str, str] = {}
        """The job that has each GPU, for a rank or else for a spare."""
        jobs = [job for job in state.jobs.values() if job.status in ASSIGNED] if own.gpus else []
        for job in jobs:
            for generation in filter(None, (job.generation, job.outgoing)):
                self._given |= dict.fromkeys(self._of_ranks(generation), job.job_id)
        for job in sorted(jobs, key=lambda one: (-one.spec.priority, one.submit_index)):
            for uuid in self._of_spares(job.generation) if job.generation else ():
                self._given.setdefault(uuid, job.job_id)

    def is_anothers(self, uuid: str, job: Job) -> bool:
        """Whether a spare or survivor of ``job`` that has this GPU has to give way."""
        return self._given.get(uuid, job.job_id) != job.job_id

    def visible(self, job: Job, gpu: str) -> tuple[str, ...] | None:
        """The list for a worker whose own GPU is ``gpu``: those of its job's ranks here, by local rank.

        It is the same for all of them, so that ``cuda:LOCAL_RANK`` is each one's own and NCCL can use the links between them.
        """
        if gpu and job.generation is not None:
            ranks = tuple(self._of_ranks(job.generation))
            if job.spec.script is None:
                # CUDA ends the list at one that it does not find, and an adapter needs no fixed index.
                ranks = tuple(one for one in ranks if one == gpu or self._is_usable(one))
            return ranks if gpu in ranks else (*ranks, gpu)
        if job.spec.backend == "nccl" or job.spec.names_gpus or not self._own.gpus:
            return None
        if self._unrequested == "none":
            return ()
        free = tuple(one for one in self._unassigned(job) if self._is_usable(one))
        return None if self._unrequested == "all" or len(free) == len(self._own.gpus) else free

    def allowed(self, job: Job) -> frozenset[str] | None:
        """What a node that isolates jobs lets the job open. Ranks open each other's GPUs to share memory."""
        own = {
            uuid
            for generation in filter(None, (job.generation, job.outgoing))
            for uuid in (*self._of_ranks(generation), *self._of_spares(generation))
        }
        if own:
            return frozenset(uuid for uuid in own if not self.is_anothers(uuid, job))
        if str(job.spec.env.get(VISIBLE_GPUS)) in ("", "-1"):
            return frozenset()  # as under a quota of GPUs
        if job.spec.backend == "nccl" or job.spec.names_gpus:
            is_free = not self._given or self._unrequested == "all"
            return None if is_free else frozenset(self._unassigned(job))
        visible = self.visible(job, "")
        return None if visible is None else frozenset(visible)

    def note_for(self, job: Job, gpu: str) -> str:
        """What a script is told at its start if it is not given a GPU, but may expect one."""
        spec, count = job.spec, len(self._own.gpus or ())
        if gpu or spec.script is None or spec.names_gpus:
            return ""
        if spec.is_given_gpus:
            return f"the GPUs of node {self._own.name} are not known, so none is assigned: the script sees all of them, as other jobs do"
        if not count or runs_the_program(spec):
            return ""
        visible = self.visible(job, "")
        seen = count if visible is None else len(visible)
        risk = "other jobs may be given those" if seen else "it computes on the CPU, if at all"
        return (
            f"this job asks for no GPU, and sees {seen or 'none'} of the {count} of node {self._own.name}; {risk}. "
            "For a GPU of its own in each worker, submit it with --gpus-per-worker 1"
        )

    def _of_ranks(self, generation: Generation) -> Iterator[str]:
        here = (one for one in generation.members if one.node == self._own.name)
        return filter(None, map(generation.gpu_of, here))

    def _of_spares(self, generation: Generation) -> Iterator[str]:
        here = (one for one in generation.spares if one.node == self._own.name)
        return filter(None, map(generation.gpu_of, here))

    def _unassigned(self, job: Job) -> Iterator[str]:
        return (one.uuid for one in self._own.gpus or () if not self.is_anothers(one.uuid, job))

    def _is_usable(self, uuid: str) -> bool:
        gpu = self._own.gpu(uuid)
        return gpu is not None and gpu.is_usable
