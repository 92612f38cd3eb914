"""One job with a real state machine, history and follower, whose turns and time the test gives."""

from msgspec.structs import replace

from distroml.errors import Unavailable
from distroml.http.experiments.params import params_of
from distroml.model.accounts import Accounts
from distroml.model.commands import CancelJob
from distroml.model.projects import Project
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import StreamKey, encode_metric
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.trackers.follower import INTERVAL_S, Follower, Sources
from distroml.runtime.integrations.trackers.opening import Sinks
from distroml.spec.tracking import TrackerStatus, Tracking
from tests.builders import Log, submit
from tests.runtime.integrations.trackers.wandb_server import KEY

RUN = "run-job-1"


class Rig:
    def __init__(self, directory, target, limits=None, **fields):
        self.tracker = type(target).__name__.lower()
        self.log, self.now = Log(), 100.0
        self.log.state = replace(self.log.state, projects={"vision": Project(name="vision")})
        self.log.ok(submit(project="vision", tracking=Tracking(**{self.tracker: target}), **fields))
        self.secret = directory / "secrets/projects/vision/WANDB_API_KEY"
        self.secret.parent.mkdir(parents=True)
        self.secret.write_text(f"{KEY}\r\n")
        self.loses = lambda command: False
        self.sources = Sources(
            state=lambda: self.log.state,
            propose=self._propose,
            history=HistoryStore(directory / "history", limits),
            caught_up=self._caught_up,
            sinks=Sinks("a", directory / "secrets", params_of),
            clock=lambda: self.now,
            monotonic=lambda: self.now,
        )
        self.change_leader()

    @property
    def progress(self):
        return self.log.job().trackers[self.tracker]

    def change_leader(self, **sources):
        self.sources = replace(self.sources, **sources)
        self.follower = Follower(self.sources, self.log.job(), self.tracker)

    def secure(self, *, allowed=(), stores=()):
        self.log.state = replace(
            self.log.state,
            accounts=Accounts(required=True),
            notifications=replace(self.log.state.notifications, allowed=allowed),
            projects={"vision": Project(name="vision", stores=stores)},
        )

    def train(self, steps, generation=1, rank=0, **values):
        history, key = self.sources.history, StreamKey("job-1", RUN, generation, rank, "metrics")
        records = (MetricRecord(step, 0, self.now, values or {"loss": 1.0}) for step in steps)
        history.append(key, history.next_seq(key), list(map(encode_metric, records)))
        history.flush()

    async def turn(self):
        self.now += INTERVAL_S
        await self.follower.turn()

    async def turn_unconfirmed(self):
        """The leader dies between the tracker's answer and its entry in the log."""
        self.loses = lambda command: self.progress.batch and not command.progress.batch
        await self.turn()
        assert self.progress.batch
        self.loses = lambda command: False
        self.change_leader()

    def end(self):
        self.log.ok(CancelJob(job_id="job-1", reason="asked"), self.now)

    async def finish(self):
        self.end()
        for _ in range(20):
            await self.turn()
        assert self.progress.status is TrackerStatus.FINISHED, self.progress

    async def _propose(self, command, timeout_s):
        if self.loses(command):
            raise Unavailable("no quorum")
        return self.log(command).outcome

    async def _caught_up(self, job_id):
        pass


def constant(steps, value=1.0):
    return [(step, value) for step in steps]
