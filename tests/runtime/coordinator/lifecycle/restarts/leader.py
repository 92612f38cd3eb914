"""A script under ``distroml-run`` in virtual time, whose ranks stand where a test puts them."""

from msgspec.structs import replace

from distroml.model.commands import FailGeneration
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.layout.script_facts import Recovery, ScriptFact
from distroml.model.reports import Marks, StepTiming, WorkerPhase
from distroml.runtime.coordinator.decisions import running
from distroml.runtime.coordinator.lifecycle.restarts.early import is_look_due
from distroml.runtime.coordinator.monitoring.facts import Now, RestartPolicy
from distroml.runtime.coordinator.monitoring.hangs.pauses import Sight
from distroml.runtime.inspection.holdups.amending import amended, reconsidered
from distroml.runtime.inspection.holdups.finding import all_wait, holdup_in
from distroml.spec import Resources
from tests.builders import form, members
from tests.runtime.coordinator.scenes import Scene, names
from tests.runtime.inspection.holdups.scenes import stacks_of

TURN_S = 2
PLAIN = ScriptFact(recovery=Recovery.RESTART, is_launched=True)


class Leader(Scene):
    """One rank on each of ``hosts``, beside ``spares``. Each letter is a host."""

    def __init__(self, hosts="ab", spares="", policy=RestartPolicy.EXTERNAL, **fields):
        super().__init__(*hosts, *spares, slots=1)
        fields.setdefault("resources", Resources(workers=len(hosts), nodes=len(hosts)))
        self.settings = replace(self.settings, script_restarts=policy, whole_nodes=True)
        self.submitted(workers=len(hosts), script="train.py", **fields)
        self.log.ok(form("job-1", 1, members(*hosts), formed_at=self.wall_s), at=self.wall_s)
        self.looks = 0

    @property
    def hosts(self):
        return "".join(member.node for member in self.job().generation.members)

    def trains(self, step, *, for_s=1.0, step_s=0.1, script=PLAIN, **changes):
        timing = StepTiming(step_s=step_s, data_s=0, compute_s=0, communication_s=0, idle_s=0)
        self.passes(for_s)
        changes.setdefault("marks", Marks(stepped_at=self.wall_s, resume_step=0))
        self.train(
            step, program_pid=7, timing=timing, script=script, step_at=self.wall_s, **changes
        )
        while self.step():
            pass
        return self

    def stands(self, ranks, for_s):
        """Let the ranks stand for a time, and return after how long the leader has failed them, or None if it has not.

        ``ranks`` may be a function of the seconds so far.
        """

        def take():
            taken = stacks_of(*(ranks(second) if callable(ranks) else ranks))
            return replace(taken, holdup=holdup_in(taken, range(len(self.hosts))))

        for second in range(TURN_S, for_s + 1, TURN_S):
            if failures := [decision for decision in self.turn(TURN_S) if decision.failed]:
                self._review(failures[0], take())
                return second
            now, job = Now(self.wall_s, self.monotonic_s), self.job()
            if is_look_due(running(job, self.facts), self.facts, now, self.settings.hang):
                self.looks, taken = self.looks + 1, take()
                self.sights[job.job_id] = Sight(
                    stacks=taken,
                    all_wait=all_wait(taken, range(len(self.hosts))),
                    generation=job.generation_number,
                    at_s=self.monotonic_s,
                )
        return None

    def _review(self, decision, taken):
        """Commit a failure as ``Inspection.with_stacks`` leaves it, and form the next generation."""
        command, nodes = decision.action, dict(enumerate(self.hosts))
        if changed := amended(self.job(), command, decision.failure_text, taken.holdup, nodes):
            cause = replace(changed.cause, stacks=Stacks(holdup=taken.holdup))
            command = reconsidered(replace(changed, cause=cause), decision.failed)
        self.log.ok(command, at=self.wall_s)
        self.cause = command.cause
        if isinstance(command, FailGeneration):
            for rank in nodes:
                self.change(rank, phase=WorkerPhase.PARKED)
            assert any("FormGeneration" in names(self.step(1.0)) for _ in range(40))
