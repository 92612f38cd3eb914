"""Nodes of two versions read the same log, and make the same state of it, until their cluster is at a newer level."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from distroml.consensus.raft.types import UnreadableEntry
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState, decode_state, digest_state, encode_state
from distroml.consensus.transport.authentication import ClusterKeys, LinkSecurity
from distroml.consensus.transport.peers import Channel, PeerLinks
from distroml.http.routes.job_admission import bytes_of
from distroml.model import Cause, FailureKind, JobStatus, levels
from distroml.model import commands as c
from distroml.model.commands import Entry, Outcome, encode_entry
from distroml.spec import Distributed, EarlyStopping, Hyperparameters, InitFrom, JobSpec, checks
from distroml.spec.names import BUILT_IN
from tests.builders import Log, checkpoint, fail, form, members, node, running, submit
from tests.compat.releases import RELEASED, RELEASES
from tests.compat.versions import (
    AT_LEVEL_2,
    AT_LEVEL_4,
    AT_LEVEL_5,
    AT_LEVEL_10,
    FIRST,
    need_package,
)
from tests.consensus import first_version_driver
from tests.consensus.first_version import FirstVersion
from tests.consensus.live import LiveCluster, free_addresses, until
from tests.consensus.test_machine import COMMANDS

_RENAMED = {"Shelf": "Catalog"}
"""Structs of the state by their former names, which are not stored."""
_STEP = Cause(kind=FailureKind.ERROR, rank=0, node="a", error="ValueError: x", step=7)


@pytest.fixture(scope="module")
def first_version() -> Iterator[FirstVersion]:
    version = FirstVersion(need_package(FIRST))
    yield version
    version.close()


def _entries(commands: list[c.AnyCommand], level: int = levels.FIRST) -> list[bytes]:
    """The log of a cluster that is at one level from its beginning: what may not enter it is left out."""
    allowed: list[c.AnyCommand] = [
        one
        for one in commands
        if levels.refusal(level, one) is None and not isinstance(one, c.RaiseLevel)
    ]
    if level > levels.FIRST:
        allowed.insert(0, c.RaiseLevel(level=level))
    return [
        encode_entry(Entry("a", 1, number, number, float(number), command), level)
        for number, command in enumerate(allowed, 1)
    ]


def _applied(blob: bytes | None, entries: list[bytes]) -> tuple[list[str], list[Any], bytes]:
    """What the present version makes of them, in the words of the first one."""
    digests, outcomes, snapshot = first_version_driver.applied(blob, entries)
    known = levels.as_of(decode_state(snapshot).level, tuple(outcomes))
    return digests, msgspec.msgpack.decode(msgspec.msgpack.encode(known)), snapshot


_WITH_STEP = st.builds(
    lambda job_id, generation: fail(job_id, generation, cause=_STEP),
    st.sampled_from(["job-1", "job-2"]),
    st.integers(1, 3),
)


_START: tuple[c.AnyCommand, ...] = (
    node("a", slots=2),
    node("b", slots=2),
    submit("job-1"),
    form("job-1", 1, members("a", "b")),
    c.MarkRunning(job_id="job-1", generation=1, total_steps=9),
)
_CANCELLED = c.FinishRun(job_id="job-1", generation=1, status=JobStatus.CANCELLED, reason="r")
_COMMANDS = st.lists(st.one_of(COMMANDS, _WITH_STEP), max_size=20)


@pytest.mark.integration
class TestBesideTheFirstVersion:
    @settings(max_examples=60, deadline=None)
    @given(
        _COMMANDS,
        _COMMANDS,
    )
    def test_any_log_gives_the_same_outcomes_digests_and_snapshots(
        self,
        first_version: FirstVersion,
        before: list[c.AnyCommand],
        after: list[c.AnyCommand],
    ) -> None:
        start = [*_START, *before]
        entries = _entries([*start, *after])
        cut = len(_entries(start))
        theirs = first_version.ask("applied", None, entries[:cut])
        ours = _applied(None, entries[:cut])
        assert [*ours] == theirs
        # Each resumes from the snapshot of the other.
        assert [*_applied(theirs[2], entries[cut:])] == first_version.ask(
            "applied", ours[2], entries[cut:]
        )

    def test_a_request_has_the_same_digest(self, first_version: FirstVersion) -> None:
        """So that a client may repeat it, under its Idempotency-Key, at a node of the other version."""
        given = b'{"name":"x","precision":"fp32","hyperparameters":{"lr":1,"drop_last":false}}'
        older = b'{"name":"x","hyperparameters":{"lr":1}}'
        spec = msgspec.json.decode(given, type=JobSpec)
        assert bytes_of(spec) == first_version.ask("specification", older)

    async def test_first_version_node_is_a_peer_until_the_cluster_is_upgraded(
        self, first_version: FirstVersion
    ) -> None:
        """With a cluster key, so that both prove the same handshake."""
        at, key = free_addresses("a", "b"), b"k" * 32
        links = PeerLinks(
            name="a",
            incarnation=1,
            cluster_id="test",
            listen=at["a"],
            peers={"b": at["b"]},
            security=LinkSecurity(keys=ClusterKeys(key)),
        )
        answers: list[bytes] = []
        links.subscribe(Channel.REPORT, lambda _, body: answers.append(body))
        asked = asyncio.to_thread(first_version.ask, "link", at["b"].port, at["a"].port, key)
        other = asyncio.create_task(asked)
        await links.start()
        try:
            await until(lambda: links.connected("b"), "the link")
            assert links.knows("b") == levels.FIRST
            await until(lambda: links.send("b", Channel.REPORT, b"hello") and answers, "an answer")
            links.require(2)
            await until(lambda: not links.connected("b"), "the end of the link")
            heard, said = await other
        finally:
            await links.close()
        assert set(heard) == {"hello"}
        assert "the cluster was upgraded: upgrade this node, too" in said

    def test_what_is_newer_than_it_has_a_level(self, first_version: FirstVersion) -> None:
        """Fails where a command or field was added and not entered in ``distroml.model.levels``."""
        then, now = first_version.ask("fields"), first_version_driver.fields()
        commands = {kind.__name__ for kind in c.AnyCommand.__args__}
        added = {
            "Requested.by" if field == "by" else f"{kind}.{field}"
            for kind, fields in now.items()
            for field in fields
            if kind in then and field not in then[kind]
        }
        assert added == {one for one in levels.FIELDS if one.split(".")[0] in (*then, "Requested")}
        assert {one for one in commands if one not in then} - {"RaiseLevel"} == (
            levels.COMMANDS.keys()
        )
        gone = [
            f"{kind}.{field}" for kind in then for field in then[kind] if field not in now[kind]
        ]
        assert gone == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("level", "commit"),
    [
        *((one.level, one.commit) for one in RELEASES[1:]),
        (2, AT_LEVEL_2),
        (4, AT_LEVEL_4),
        (5, AT_LEVEL_5),
        (10, AT_LEVEL_10),
    ],
)
def test_nodes_that_know_an_earlier_level_make_the_same_state_of_any_log_at_that_level(
    level: int, commit: str
) -> None:
    version = FirstVersion(need_package(commit))

    @settings(max_examples=100 if commit in RELEASED else 25, deadline=None)
    @given(_COMMANDS)
    def compare(commands: list[c.AnyCommand]) -> None:
        entries = _entries([*_START, *commands], level)
        digests, outcomes, snapshot = _applied(None, entries)
        assert [digests, outcomes, snapshot] == version.ask("applied", None, entries)
        assert _applied(snapshot, [])[0] == digests[-1:]

    try:
        compare()
        then, now = version.ask("fields"), first_version_driver.fields()
        for former in then:
            kind = _RENAMED.get(former, former)
            for field in {*now[kind]} - {*then[former]}:
                assert levels.of_field(_struct(kind), field) > level, f"{kind}.{field} has no level"
    finally:
        version.close()


def test_what_is_left_out_of_an_array_would_move_what_follows() -> None:
    """So newer fields are in structs that are written as maps."""
    for name in levels.FIELDS:
        kind = _struct(name.partition(".")[0])
        assert not kind.__struct_config__.array_like, f"{name} needs another way"


def _struct(name: str) -> Any:
    from distroml import model, spec
    from distroml.model.commands import pools as pool_commands
    from distroml.model.datasets import dataset, task_jobs
    from distroml.model.jobs import health, incidents, leftovers, saved
    from distroml.model.jobs.accounting import timesheets
    from distroml.model.jobs.evidence import ends, stacks
    from distroml.model.nodes import host_failures, pools
    from distroml.spec.frameworks import huggingface_section as section

    places = (c, model, spec, dataset, task_jobs, timesheets, host_failures, health, msgspec)
    places += (leftovers, saved, pools, pool_commands, section, stacks, ends, incidents)
    return (
        ClusterState
        if name == "ClusterState"
        else next(getattr(place, name) for place in places if hasattr(place, name))
    )


async def test_a_cluster_of_nodes_that_know_more_begins_with_that(tmp_path: Path) -> None:
    """Each voter offers its own first entry; the log has that of the founding leader alone, before all others."""
    cluster = LiveCluster(tmp_path, "a", "b", "c")

    def first(name: str) -> bytes | None:
        links = cluster.nodes[name].links
        return c.first_entry(min(map(links.knows, "abc")), at=1.0)

    try:
        for name in cluster.addresses:
            await cluster.start(name, first_entry=partial(first, name))
        await cluster.commit(b"another")
        entries = [live.entries for live in cluster.nodes.values()]
    finally:
        await cluster.close()
    for first_one, *others in entries:
        assert c.decode_entry(first_one).command == c.RaiseLevel(level=levels.NEWEST)
        assert others == [b"another"]


def test_a_cluster_with_an_older_founder_begins_as_that_one_does() -> None:
    assert c.first_entry(levels.FIRST, at=1.0) is None
    assert c.first_entry(0, at=1.0) is None


class TestSpecifications:
    @pytest.mark.parametrize(
        ("field", "spec"),
        [
            ("precision", JobSpec(precision="bf16")),
            ("time_limit_s", JobSpec(time_limit_s=60)),
            ("early_stopping", JobSpec(early_stopping=EarlyStopping())),
            ("hyperparameters.accumulate", JobSpec(hyperparameters=Hyperparameters(accumulate=2))),
            ("init_from.file", JobSpec(init_from=InitFrom(file="/w.safetensors"))),
            ("dataset_options.noise", JobSpec(dataset="digits", dataset_options={"noise": 0.5})),
        ],
    )
    def test_a_newer_field_is_refused_by_name_until_all_nodes_know_it(
        self, field: str, spec: JobSpec
    ) -> None:
        command = c.SubmitJob(job_id="j", run_id="r", spec=spec)
        refused = levels.refusal(levels.FIRST, command)
        assert refused is not None
        assert refused.field == field
        assert "distroml upgrade finish" in refused.detail
        assert levels.refusal(2, command) is None
        log = Log(level=levels.FIRST)
        assert log(command).outcome.error == refused.slug, "nor does it count where it is in a log"

    def test_every_choice_has_its_level(self) -> None:
        """Fails where a strategy, an optimizer or the like was added and not entered in ``levels.VALUES``."""
        without_level = [
            f"{path}: {value}"
            for path, values in (checks.CHOICES | {"dataset": BUILT_IN}).items()
            for value in values
            if value not in levels.VALUES.get(path, {})
        ]
        assert not without_level, f"enter these in levels.VALUES, at level {levels.NEWEST}"

    def test_two_values_of_one_field_may_have_different_levels(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setitem(levels.VALUES["distributed.strategy"], "next", 7)
        monkeypatch.setitem(levels.VALUES["precision"], "fp8", 7)

        def refusal(level: int, **given: Any) -> str:
            command = c.SubmitJob(job_id="j", run_id="r", spec=JobSpec(**given))
            refused = levels.refusal(level, command)
            return refused.detail.partition(" is not available")[0] if refused else ""

        zero, following = Distributed(strategy="zero"), Distributed(strategy="next")
        assert refusal(5, distributed=zero) == "This value of distributed.strategy"
        assert refusal(6, distributed=zero) == ""
        assert refusal(6, distributed=following) == "This value of distributed.strategy"
        assert refusal(7, distributed=following) == ""
        assert refusal(1, precision="fp8") == "precision"
        assert refusal(6, precision="fp8") == "This value of precision"

    def test_the_bytes_of_one_that_sets_nothing_new_are_as_ever(self) -> None:
        # Equal to the defaults, and other objects: identity must not matter.
        given = b'{"precision":"fp32","hyperparameters":{"lr":0.5,"clip_norm":null},"init_from":{"job":"j"}}'
        spec = msgspec.json.decode(given, type=JobSpec)
        written = msgspec.json.decode(msgspec.json.encode(levels.oldest_encoding(spec)))
        assert "precision" not in written
        assert written["hyperparameters"].keys() >= {"lr", "momentum"}
        assert "clip_norm" not in written["hyperparameters"]
        assert written["init_from"] == {"job": "j", "step": None, "weights_only": False}
        newer = msgspec.structs.replace(spec, precision="bf16")
        assert (
            msgspec.json.decode(msgspec.json.encode(levels.oldest_encoding(newer)), type=JobSpec)
            == newer
        )


class TestRaising:
    @pytest.mark.integration
    @settings(max_examples=100, deadline=None)
    @given(_COMMANDS, _COMMANDS)
    @example([_CANCELLED], [])
    def test_whoever_took_a_snapshot_before_it_has_the_same_state_after_it(
        self, before: list[c.AnyCommand], after: list[c.AnyCommand]
    ) -> None:
        entries = _entries([*_START, *before])
        always, restored = Replica(), Replica()
        for index, entry in enumerate(entries, 1):
            always.apply(index, entry)
        restored.restore(len(entries), always.snapshot())
        assert restored.state == always.state, "nothing newer than the level is set"
        assert encode_state(always.state, iter) == always.snapshot()
        later = [c.RaiseLevel(level=2), *after]
        for number, command in enumerate(later, len(entries) + 1):
            entry = encode_entry(Entry("a", 1, number, number, float(number), command))
            for replica in (always, restored):
                replica.apply(number, entry)
        assert digest_state(restored.state) == digest_state(always.state)

    def test_raising_the_level_is_idempotent_and_irreversible(self) -> None:
        log = Log(level=levels.FIRST)
        for _ in range(2):
            log.ok(c.RaiseLevel(level=2))
        assert log.state.level == 2
        assert log(c.RaiseLevel(level=1)).outcome.error == "conflict"
        assert decode_state(encode_state(log.state)) == log.state

    def test_jobs_of_before_go_on_and_what_is_new_begins(self) -> None:
        log = running(Log(level=levels.FIRST))
        limit = c.LimitRun(job_id="job-1", reason="time is over")
        assert log(limit).outcome.error == "not-built"
        log.ok(c.RaiseLevel(level=2))
        log.ok(limit)
        assert log.job().limited

    @pytest.mark.parametrize(("level", "stopped"), [(1, False), (2, True)])
    def test_a_stop_is_written_as_the_level_has_it(self, level: int, stopped: bool) -> None:
        log = Log(level=level)
        log.ok(submit())
        log.ok(c.StopJob(job_id="job-1", reason="r"))
        job = log.job()
        assert (job.status, job.stopped) == (JobStatus.CANCELLED, stopped)
        assert job.reason == (
            "stopped on request before it started" if stopped else "stopped before it started"
        )

    def test_a_node_that_does_not_know_the_level_stops(self) -> None:
        replica = Replica()
        entry = encode_entry(Entry("a", 1, 1, 1, 1.0, c.RaiseLevel(level=levels.NEWEST + 1)))
        with pytest.raises(UnreadableEntry, match="begins level"):
            replica.apply(1, entry)
        later = ClusterState(level=levels.NEWEST + 1)
        with pytest.raises(ValueError, match="install the version that wrote it"):
            decode_state(encode_state(later))


def test_a_digest_does_not_depend_on_where_values_come_from() -> None:
    log = running(Log(level=levels.FIRST))
    log.ok(c.CommitCheckpoint(job_id="job-1", generation=1, checkpoint=checkpoint(9)))
    log.ok(fail("job-1", 1))
    log.ok(form("job-1", 2, members("a", "b"), checkpoint_step=9))
    assert digest_state(decode_state(encode_state(log.state))) == digest_state(log.state)
    assert Outcome(1) == Outcome(1)
