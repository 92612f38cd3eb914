"""The guard's verdicts, and its knowledge of system calls."""

import pytest

from distroml.runtime.script.inside.injected.standby.guard import policy, system_calls
from distroml.runtime.script.inside.injected.standby.guard.decoding import Decoder
from distroml.runtime.script.inside.injected.standby.guard.places import Places
from distroml.runtime.script.inside.injected.standby.guard.policy import Effect, Scope, judge

SHADOW = "/run/1/shadow-7-1/files"


def scope_of(role: str) -> Scope:
    places = Places(("/run/1/",), ("/var/kernels/",), (), ("/tmp/",), role == policy.SURVIVOR)
    scope = Scope(role, places, {"pipe:[1]", "/dev/pts/0"}, has_input=True)
    scope.claimed.add("/tmp/mine")
    return scope


@pytest.mark.parametrize(
    ("kind", "target", "actions"),
    [
        (policy.CHANGES, "/data/model.pt", "stop stop stop"),
        (policy.CHANGES, "/data/.nfs/model.pt", "stop stop stop"),
        (policy.CHANGES, "/run/10/pipe", "stop stop stop"),
        (policy.CHANGES, "/run/1/pipe", "pass pass pass"),
        (policy.CHANGES, "/tmp/mine/deep/file", "pass pass pass"),
        (policy.CHANGES, "/tmp/mine2", "stop stop stop"),
        (policy.CHANGES, "/var/kernels/a.so", "pass pass pass"),
        (policy.CHANGES, "/dev/nvidia0", "pass pass pass"),
        (policy.CHANGES, "/proc/self/task/9/comm", "pass pass pass"),
        (policy.CHANGES, "/proc/9/oom_score_adj", "stop stop stop"),
        (policy.CHANGES, "pipe:[2]", "pass pass pass"),
        (policy.CHANGES, "pipe:[1]", "stop stop stop"),
        (policy.REMOVES, "/tmp/pymp-abc/listener", "stop stop pass"),
        (policy.MAKES_PRIVATE, "/tmp/new", "claim claim claim"),
        (policy.MAKES_PRIVATE, "/tmp/theirs/new", "stop stop stop"),
        (policy.MAKES_FOLDER, "/tmp/outputs", "stop stop stop"),
        (policy.MAKES_FOLDER, "/home/a/.cache", "pass pass pass"),
        (policy.MAPS, f"{SHADOW}/data/counts", "stop stop stop"),
        (policy.SHARES_LOCK, "/data/set.h5", "stop pretend pretend"),
        (policy.DRAINS, "/dev/pts/0", "stop stop pass"),
        (policy.READS, "/data/model.pt", "note pass pass"),
        (policy.CONTACTS, "10.0.0.2:53", "pass pass pass"),
        (policy.CONTACTS, "10.0.0.2:5353", "stop stop stop"),
        (policy.SERVES, "::1:0", "pass pass pass"),
        (policy.SERVES, "0.0.0.0:29500", "stop stop stop"),
        (policy.RUNS, "nvidia-smi --query-gpu=name --format=csv -i 0", "pass pass pass"),
        (policy.RUNS, "nvidia-smi -pl 200", "stop stop stop"),
        (policy.RUNS, "nvidia-smi drain -m 1", "stop stop stop"),
    ],
)
def test_the_verdicts_for_a_standby_a_rehearsal_and_a_survivor(
    kind: str, target: str, actions: str
) -> None:
    roles = policy.STANDBY, policy.REHEARSAL, policy.SURVIVOR
    verdicts = [judge(Effect(kind, target), scope_of(role)) for role in roles]
    assert [verdict.action for verdict in verdicts] == actions.split()
    for verdict in verdicts:
        assert (target.removeprefix(SHADOW) in verdict.reason) == (verdict.action == policy.STOP)


@pytest.mark.parametrize("machine", system_calls.ARCHITECTURES)
def test_each_judged_call_has_a_decoder_and_a_number_of_its_own(machine: str) -> None:
    entries = (system_calls.HARMLESS + system_calls.JUDGED).split()
    column = 1 + list(system_calls.ARCHITECTURES).index(machine)
    numbers = [number for entry in entries if (number := entry.split(":")[column])]
    assert len(numbers) == len(set(numbers))
    judged = system_calls.names_by_number(system_calls.JUDGED, machine)
    assert set(judged.values()) <= set(Decoder(1, (), (), ()).decoders)
