"""An archiver over a real state machine and history, driven by hand."""

from distroml.consensus.replica import Replica
from distroml.model import Cause, Checkpoint, FailureKind, Generation, Member, levels
from distroml.model import commands as c
from distroml.model.commands.cluster import IdentifyCluster
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import StreamKey, encode_metric
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.postgres.archiver import Archiver
from distroml.runtime.integrations.postgres.database import Database
from distroml.runtime.integrations.postgres.found import Search
from distroml.runtime.integrations.postgres.reading import Reader
from distroml.spec import JobSpec
from tests.deployments.postgres.server import PASSWORD

JOB = "job-1"


def database_at(url):
    return Database(url, lambda: PASSWORD, "a")


class Voter:
    def __init__(self, url, directory, uid="one", snapshot=None, limits=None):
        self.replica = Replica()
        self.history = HistoryStore(directory / "history", limits)
        self.reader = Reader(database_at(url), lambda: uid)
        self.archiver = Archiver(
            database_at(url),
            directory,
            cluster_id="distroml",
            replica=self.replica,
            history=self.history,
            release=self.history.remove,
        )
        self.apply(
            c.RaiseLevel(level=levels.NEWEST),
            IdentifyCluster(uid=uid),
            IdentifyCluster(uid="of a slower voter"),
            c.RegisterNode(name="a", incarnation=1, http="", slots=8),
        )
        if snapshot:
            self.replica.restore(0, snapshot)

    def apply(self, *commands):
        for command in commands:
            index = self.replica.state.index + 1
            self.replica.apply(index, c.encode_entry(c.Entry("", 0, 0, 0, float(index), command)))
            assert not self.replica.state.refused, command

    def report(self, values_by_step, generation=1, rank=0, flush=True):
        key = StreamKey(JOB, f"run-{JOB}", generation, rank, "metrics")
        records = [MetricRecord(step, 0, 1.0, values) for step, values in values_by_step.items()]
        self.history.append(key, self.history.next_seq(key), list(map(encode_metric, records)))
        if flush:
            self.history.flush()

    async def write(self):
        while await self.archiver.write_round():
            pass

    async def runs(self, **conditions):
        return await self.reader.runs(Search(projects=None, **conditions))


def submit(job_id=JOB, **spec):
    return c.SubmitJob(job_id=job_id, run_id=f"run-{job_id}", spec=JobSpec(**spec))


def life(generations=3):
    """The commands of a job that saves and fails in each generation, is cancelled and removed."""
    commands = [submit()]
    for number in range(1, generations + 1):
        ours, step = {"job_id": JOB, "generation": number}, number * 10
        members = (Member(0, 0, "a", 1),)
        formed = Generation(
            number=number, members=members, formed_at=1, reason="formed", resume_step=step - 10
        )
        saved = Checkpoint(
            step=step,
            epoch=0,
            generation=number,
            directory=f"step-{step}",
            manifest="manifest",
            manifest_sha256="0" * 64,
            size_bytes=1,
            shards=1,
            committed_at=0,
        )
        cause = Cause(kind=FailureKind.ERROR, traceback=f"trace\0{number}", last_lines=("\0",))
        commands += [
            c.FormGeneration(job_id=JOB, generation=formed),
            c.MarkRunning(**ours, total_steps=1000),
            c.CommitCheckpoint(**ours, checkpoint=saved),
            c.RetireCheckpoints(job_id=JOB, steps=(step - 10,), reason="old"),
            c.FailGeneration(
                **ours,
                reason="failed",
                cause=cause,
                highest_step=step + 2,
                observed_at=1,
                backoff_s=0,
            ),
        ]
    return [*commands, c.CancelJob(job_id=JOB, reason="enough"), c.RemoveJob(job_id=JOB)]


def losses(steps):
    return {step: {"loss": 1 / step} for step in steps}
