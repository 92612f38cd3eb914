"""A run of 1,024 hosts with 8 ranks each, made by the real state machine, coordinator, inspection and views."""

from __future__ import annotations

import asyncio
import copy
import threading
from collections import Counter
from datetime import datetime
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
from msgspec.structs import replace

from distroml.cli.report.page.requests import job_request
from distroml.cli.report.record.format import Record, decode
from distroml.http.views.incidents import incident_list
from distroml.http.views.jobs import facts_of, job_view
from distroml.http.views.timelines import timeline_view
from distroml.launcher import options
from distroml.launcher.cluster import Cluster, Host
from distroml.launcher.story import copies, recorder
from distroml.model.jobs.evidence.stacks import (
    MAIN_THREAD,
    Activity,
    Collective,
    GroupProgress,
    Spot,
    Stack,
    Stacks,
    Standing,
)
from distroml.model.layout.script_facts import Recovery, ScriptFact
from distroml.model.nodes.names import private_name
from distroml.model.reports import Marks, ProgramEnd, StepTiming, WorkerPhase
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.history.newest import Newest
from distroml.runtime.inspection.cluster import Inspection
from distroml.runtime.inspection.dumps import merged
from distroml.runtime.inspection.packing import with_packed_groups
from distroml.spec import Resources
from tests.builders import node
from tests.runtime.coordinator.scenes import Scene, names

HOSTS, PER_HOST, SPARES = 1024, 8, 40
RANKS = HOSTS * PER_HOST
NAMES = [private_name(f"gpu{host:04}", None, b"abc") for host in range(HOSTS + SPARES)]
PATH = job_request("job-1")
LEADER = NAMES[0]
CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer"
_TIMING = StepTiming(step_s=0.1, data_s=0, compute_s=0, communication_s=0, idle_s=0)
_SCRIPT = ScriptFact(recovery=Recovery.RESTART, is_launched=True)


class LargeRun(Scene):
    """The leader's view of the run."""

    def __init__(self, **fields):
        super().__init__(slots=PER_HOST)
        self.wall_s = 1_800_000_000.0
        self.add_hosts(NAMES[:HOSTS])
        self.settings = replace(self.settings, script_restarts=RestartPolicy.EXTERNAL, whole_nodes=True)  # fmt: skip
        resources = Resources(workers=RANKS, min_workers=RANKS // 2, nodes=HOSTS, one_node=False)
        self.submitted(workers=RANKS, script="python train.py", resources=resources, **fields)
        self.forms()

    def add_hosts(self, hosts):
        for name in hosts:
            self.log.ok(node(name, slots=PER_HOST), at=self.wall_s)
            self.hears(name, slots=PER_HOST)

    def forms(self):
        assert any("FormGeneration" in names(self.step(5.0)) for _ in range(40))

    def trains(self, step, for_s=60.0, **changes):
        self.passes(for_s)
        marks = Marks(stepped_at=self.wall_s, resume_step=0)
        usual = {"program_pid": 7, "timing": _TIMING, "script": _SCRIPT, "step_at": self.wall_s}
        first, ranks = self.worker(0, step=step, marks=marks, **usual | changes), {}
        for member in self.job().generation.members:
            fact = replace(first, rank=member.rank, worker=1 + member.rank)
            ranks.setdefault(member.node, []).append(fact)
        for name, facts in ranks.items():
            self.hears(name, *facts, slots=PER_HOST)
        while self.step():
            pass
        return self

    def changes(self, of_rank):
        """Let each rank report the changes that ``of_rank`` returns for it."""
        for name, report in self.reports.items():
            facts = tuple(replace(fact, **of_rank(fact.rank) or {}) for fact in report.workers)
            self.reports[name] = replace(report, workers=facts)

    def fails_with(self, standing_of=None):
        """Commit the next failure, after the leader has looked at the stacks."""
        turns = (self.step_until_failure() for _ in range(40))
        decision = next(filter(None, turns))
        if standing_of is not None:
            decision = asyncio.run(Hosts(self, standing_of).nodes[LEADER].with_stacks(decision))
        self.log.ok(decision.action, at=self.wall_s)
        return decision.action

    def step_until_failure(self):
        decisions = self.turn(20.0)
        self.apply([decision for decision in decisions if not decision.failed])
        return next((decision for decision in decisions if decision.failed), None)

    def recovers(self, step):
        self.changes(lambda rank: {"phase": WorkerPhase.PARKED})
        self.forms()
        return self.trains(step)

    def bodies(self):
        """Return the API's answers by their paths."""
        job, seen = self.job(), {name: SimpleNamespace(report=its) for name, its in self.reports.items()}  # fmt: skip
        views = {
            PATH: job_view(job, facts_of(seen), Newest(), self.wall_s),
            f"{PATH}/incidents": incident_list(job, "gpu0000"),
            f"{PATH}/timeline": timeline_view(job, self.wall_s),
        }
        return msgspec.json.decode(msgspec.json.encode(views))


def training() -> LargeRun:
    """Return a run of its own that has reached step 40."""
    run = copy.copy(_training())
    run.log = copy.copy(run.log)
    run.log.applied, run.health, run.reports = [], dict(run.health), dict(run.reports)
    return run


@cache
def _training() -> LargeRun:
    return LargeRun(hang_limit_s=120.0).trains(40)


@cache
def _across_hosts(local_rank: int) -> tuple[int, ...]:
    return tuple(range(local_rank, RANKS, PER_HOST))


def standing(rank: int, late=(), site: str = "train.py:52 in step") -> Standing:
    """Return a rank with a group on its host and one across all hosts, in which it waits unless it is ``late``."""
    first, is_late = rank - rank % PER_HOST, rank in late
    recent = (Collective(number=11, name="all_reduce", tensors="float[4096]"),)
    groups = (
        GroupProgress(name="data", ranks=_across_hosts(rank % PER_HOST), entered=11 - is_late, completed=10, recent=recent[is_late:]),
        GroupProgress(name="tensor", ranks=tuple(range(first, first + PER_HOST)), entered=40, completed=40),
    )  # fmt: skip
    site = "train.py:7 in read_shard" if is_late else site
    activity = Activity.CODE if is_late else Activity.COLLECTIVE
    return Standing(ranks=(rank,), activity=activity, spot=Spot(site=site, frames=(site,)), groups=groups)  # fmt: skip


class Hosts:
    """The inspection of each node, linked only with the leader's. It counts each node's frames and their bytes."""

    def __init__(self, run: LargeRun, standing_of):
        self.frames, self.bytes, self.dumps = Counter(), Counter(), Counter()
        self._run, self._standing_of = run, standing_of
        self.nodes = {name: self._inspection(name) for name in run.reports}

    def _inspection(self, name: str) -> Inspection:
        def send(peer, channel, body):
            self.frames.update((name, peer))
            self.bytes.update({name: len(body), peer: len(body)})
            asyncio.get_running_loop().call_soon(self.nodes[peer].on_frame, name, body)
            return True

        async def take(request):
            self.dumps[name] += 1
            parts = []
            for fact in self._run.reports[name].workers:
                its = self._standing_of(fact.rank)
                threads = {MAIN_THREAD: its.spot.frames, "pin": ("queue.py:180 in get",)}
                stacks = tuple(Stack(ranks=its.ranks, thread=key, frames=frames) for key, frames in threads.items())  # fmt: skip
                parts.append(with_packed_groups(Stacks(stacks=stacks, standings=(its,))))
            return merged(parts)

        inspection = Inspection(
            name,
            SimpleNamespace(send=send, connected=lambda peer: LEADER in (name, peer)),
            relay=lambda: LEADER,
            state=lambda: self._run.log.state,
            workers=list,
            control_path=Path("unused"),
            run_dir=Path,
        )
        inspection._stacks.take, ask = take, inspection._exchange.ask
        # One process does the work of all hosts here.
        inspection._exchange.ask = lambda peer, request, kind, _: ask(peer, request, kind, 300)
        return inspection


def ends(run: LargeRun, end_of) -> LargeRun:
    """Let the scripts for which ``end_of`` returns an exit code and an error end, and commit the failure."""

    def change(rank):
        if (how := end_of(rank)) is None:
            return None
        end = ProgramEnd(exit_code=how[0], error=how[1], at=run.wall_s + bool(how[1]))
        return {"phase": WorkerPhase.PARKED, "program_end": end, "parked_at": run.wall_s}

    run.changes(change)
    run.fails_with()
    return run


@cache
def eventful() -> tuple[dict, dict]:
    """Return the answers of a run after a hang, and after it has also lost a rack and a rank."""
    run = training()
    run.add_hosts(NAMES[HOSTS:])
    run.fails_with(lambda rank: standing(rank, late=(4099,)))
    early = run.recovers(50).bodies()
    for name in NAMES[64:96]:
        run.lose(name)
    run.fails_with()
    ends(run.recovers(60), lambda rank: (-9, "") if rank == 777 else (1, CLOSED))
    return early, run.recovers(70).bodies()


def recorded(bodies: dict, host: int, folder: Path, voters=(0, 256, 512, 768, 1023)) -> bytes:
    """Return the file that a host's recorder writes when SIGTERM ends the run, given its node's answers."""
    name = NAMES[host]
    answers = bodies | {recorder.VOTERS: {"voters": [{"name": NAMES[each]} for each in voters]}}
    own = [worker for worker in bodies[PATH]["workers"] if worker["node"] == name]
    has_role = threading.Event()

    class Served(recorder.Recorder):
        def _get(self, path):
            assert host in voters or path.endswith(("/voters", "/incidents", "/timeline"))
            return answers.get(path)

        def _review_role(self, job):
            super()._review_role(job)
            has_role.set()

    cluster = Cluster(run_id="run", key="the-key-of-this-run", settings={"name": name}, rank_counts=range(RANKS, RANKS + 1))  # fmt: skip
    local = Host(folder, PER_HOST, {"XDG_STATE_HOME": str(folder)})
    with (
        mock.patch.multiple(recorder, LAST_FETCH_S=60, LAST_OUTPUT_S=0),
        mock.patch.object(copies, "HOME_PATIENCE_S", 60),
    ):
        keeping = Served(options.parse(["train.py"], {}), local, cluster, "http://127.0.0.1:1")
        keeping.note(bodies[PATH] | {"workers": own})
        assert has_role.wait(60), "the recorder has not asked for the voters"
        keeping.end(None, "was ended by SIGTERM", None)
        keeping.close()
    (path,) = folder.rglob("distroml-*.json")
    return path.read_bytes()


def records(folder: Path, *, are_voters_behind: bool = False) -> list[Record]:
    """Return the records of all hosts of the ``eventful`` run. The lost rack's are silent, and host 700 says more."""
    early, late = eventful()
    whole = decode(recorded(early if are_voters_behind else late, 0, folder / "voter"), "")
    short = decode(recorded(late, 5, folder / "other"), "")
    found, at = [], datetime.fromisoformat(late[f"{PATH}/timeline"]["as_of"]).timestamp()
    for host in range(HOSTS):
        record = whole if host % 256 == 0 else short
        said = [(at - 90 + host % 9, [f"no step since step 70, 1 min {host % 9} s ago"])]
        said += [(at - 80, ["the disk of /tmp is full"])] * (host == 700)
        said += [(at - 70 + number, [f"notice {'x' * number}"]) for number in range(25)]
        ending = None if 64 <= host < 96 else replace(record.launchers[0].ending, at=at)
        times = {"started_at": at - 900, "heard_at": at - 300 * (ending is None), "due_at": 0.0}
        launcher = replace(record.launchers[0], host=f"gpu{host:04}", process="", said=said, ending=ending, **times)  # fmt: skip
        found.append(replace(record, launchers=[launcher]))
    return found
