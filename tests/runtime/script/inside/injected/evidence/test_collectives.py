"""The Flight Recorder's entries are condensed to the progress of the script's own process groups."""

import os
import subprocess
import sys

import pytest

from distroml.runtime.script.inside.injected.evidence import collectives
from tests.warm.client import ROOT

MEMBERS = {"0": [0, 1, 2, 3], "1": [1, 3]}


def entry(number, group="0", name="nccl:all_reduce", **fields):
    return {
        "process_group": (group, "default_pg" if group == "0" else ""),
        "collective_seq_id": number,
        "profiling_name": name,
        "input_dtypes": ["Float"],
        "input_sizes": [[2, 3]],
        "state": "scheduled",
        "retired": False,
        "is_p2p": False,
        "thread_id": "1",
        "time_created_ns": 0,
    } | fields


def test_a_gpu_that_is_far_behind_its_cpu_shows_the_first_pending_collective():
    entries = [entry(n, retired=n < 49, state="completed" * (n == 49)) for n in range(1, 99)]
    (group,) = collectives.summary(entries, MEMBERS, ())["groups"]
    assert (group["ranks"], group["completed"], group["entered"]) == ([], 49, 98)
    assert [recent["number"] for recent in group["recent"]] == [48, 49, 50, 51, 52, 53]
    assert group["recent"][2] == {"number": 50, "name": "all_reduce", "tensors": "float[2, 3]"}


def test_foreign_groups_are_left_out_and_background_threads_keep_nobody_waiting():
    entries = [entry(1), entry(1, "1", thread_id="7"), entry(5, "")]
    groups = collectives.summary(entries, MEMBERS, {"7"})["groups"]
    assert [(group["ranks"], group["completed"]) for group in groups] == [([1, 3], 1), ([], 0)]


def test_each_backend_counts_by_itself_and_a_new_group_starts_over():
    entries = [entry(9), entry(4, name="gloo:barrier"), entry(1), entry(2)]
    groups = collectives.summary(entries, MEMBERS, ())["groups"]
    assert {group["name"]: group["entered"] for group in groups} == {"nccl:0": 2, "gloo:0": 4}


def test_a_pending_message_names_its_peer_by_its_global_rank():
    entries = [entry(0, "1", "nccl:recv 0<-1", is_p2p=True)]
    summary = collectives.summary(entries, MEMBERS, ())
    assert (summary["groups"], summary["peers"]) == ([], [3])


def test_the_messages_of_a_batch_end_with_it():
    message = entry(0, name="nccl:send 0->1", is_p2p=True, p2p_seq_id=4)
    for is_over, peers in ((False, [1]), (True, [])):
        batch = entry(0, name="nccl:coalesced", is_p2p=True, p2p_seq_id=4, retired=is_over)
        assert collectives.summary([message, batch], MEMBERS, ())["peers"] == peers


@pytest.mark.parametrize(("backend", "completed"), [("nccl", 2), ("gloo", 0)])
def test_a_collective_on_a_gpu_has_ended_if_a_later_one_has(backend, completed):
    entries = [entry(n, name=f"{backend}:all_reduce", retired=n == 2) for n in (1, 2)]
    assert collectives.summary(entries, MEMBERS, ())["groups"][0]["completed"] == completed


@pytest.mark.parametrize(
    ("started_ns", "state", "has_started"),
    [(5, "started", True), (5, "scheduled", False), (None, "scheduled", None)],
)
def test_only_start_events_show_that_a_gpu_has_not_arrived(started_ns, state, has_started):
    outputs = {"output_dtypes": ["BFloat16"], "output_sizes": [[8, 3]], "timeout_ms": 5000}
    entries = [
        entry(1, retired=True, time_discovered_started_ns=started_ns),
        entry(2, state=state, **outputs),
    ]
    summary = collectives.summary(entries, MEMBERS, ())
    (group,) = summary["groups"]
    assert (group["has_started"], group["pending_bytes"]) == (has_started, 48)
    assert collectives.lags_behind([group]) is (not has_started)
    assert summary["timeout_s"] == 5
    assert collectives.summary(entries, MEMBERS, (), {"0": 9, "1": 99})["timeout_s"] == 9


@pytest.mark.parametrize("chosen", [None, *collectives.SIZE_VARIABLES])
def test_the_recorder_is_switched_on_unless_the_user_has_chosen(monkeypatch, chosen):
    put = {}
    monkeypatch.setattr(os, "environ", {chosen: "0"} if chosen else {})
    monkeypatch.setattr(collectives, "_put_variable", put.__setitem__)
    collectives.switch_on()
    monkeypatch.undo()
    assert put.get("TORCH_FR_BUFFER_SIZE") == (None if chosen else "2000")
    assert put.get("TORCH_NCCL_ENABLE_TIMING") == "1"


@pytest.mark.parametrize("chosen", [*collectives.TIMING_VARIABLES, "CUDA_DEVICE_MAX_CONNECTIONS"])
def test_start_events_stay_off_if_the_user_has_chosen_or_they_would_undo_an_overlap(
    monkeypatch, chosen
):
    put = {}
    monkeypatch.setattr(os, "environ", {chosen: "1"})
    monkeypatch.setattr(collectives, "_put_variable", put.__setitem__)
    collectives.switch_on()
    monkeypatch.undo()
    assert put == {"TORCH_FR_BUFFER_SIZE": "2000"}


@pytest.mark.integration
def test_switching_it_on_keeps_no_later_import_from_being_preloaded(tmp_path):
    script = """if True:
        import sys
        from distroml.runtime.script.inside.injected import callers
        from distroml.runtime.script.inside.injected.hooks import imports
        from distroml.runtime.script.inside.injected.evidence import collectives
        callers.is_user = lambda: True
        sys.meta_path.insert(0, imports.Imports(sys.argv[1]))
        import colorsys
        collectives.switch_on()
        import graphlib
    """
    subprocess.check_call([sys.executable, "-c", script, tmp_path / "notes"], cwd=ROOT, timeout=30)
    stages = dict(line.split(" ", 1) for line in (tmp_path / "notes").read_text().splitlines())
    assert stages["graphlib"] == stages["colorsys"]
