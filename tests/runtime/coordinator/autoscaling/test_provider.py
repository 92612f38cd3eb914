"""Real commands that answer, fail, hang and talk nonsense."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import pytest

from distroml.common.host.process_tree import state_of
from distroml.model.nodes.pools import Pool, PoolHost, PoolSettings
from distroml.model.nodes.provider_calls import Answer, Call, HostAnswer, PoolShape
from distroml.runtime.coordinator.autoscaling.answers import call_of, outcome_of
from distroml.runtime.coordinator.autoscaling.provider import Provider, ProviderError
from tests.consensus.live import until

CALL = Call(action="list", cluster_id="test", pool=PoolShape(name="p", slots=1))


async def ask(script: str, timeout_s: float = 30) -> Answer:
    return await Provider(["sh", "-c", script, "sh"], os.environ, timeout_s)(CALL)


async def test_provider_command_receives_action_and_call_and_may_add_fields(tmp_path: Path) -> None:
    answer = '{"hosts": [{"name": "\'$1\'", "state": "exists", "zone": "a"}]}'
    told = await ask(f"cat > {tmp_path}/call; echo noise >&2; echo '{answer}'")
    assert told == Answer(hosts=(HostAnswer(name="list", state="exists"),))
    assert msgspec.json.decode((tmp_path / "call").read_bytes(), type=Call) == CALL


@pytest.mark.parametrize(
    ("script", "problem"),
    [
        ("echo 'no such pool' >&2; exit 2", "exited with code 2: no such pool"),
        ("kill -9 $$", "was ended by signal 9"),
        ("true", "printed no valid answer"),
        ("echo '{}'", "missing required field `hosts`"),
        ("""echo '{"hosts": [{"name": "a", "state": "up"}]}'""", r"hosts\[0\].state"),
        ("yes", "printed more than 1,048,576 bytes"),
    ],
)
async def test_what_goes_wrong_is_named(script: str, problem: str) -> None:
    with pytest.raises(ProviderError, match=problem):
        await ask(script)


async def test_a_command_that_is_gone_is_named(tmp_path: Path) -> None:
    with pytest.raises(ProviderError, match="could not be started"):
        await Provider([str(tmp_path / "gone")], {}, 30)(CALL)


@pytest.mark.integration
async def test_hung_provider_command_is_killed_with_its_children(tmp_path: Path) -> None:
    with pytest.raises(ProviderError, match="did not end within 1 s"):
        await ask(f"sleep 600 & echo $! > {tmp_path}/pid; wait", timeout_s=1)
    pid = int((tmp_path / "pid").read_text())
    await until(lambda: state_of(pid) in ("", "Z"), "its child to end")


def test_an_answer_counts_only_for_the_hosts_that_were_asked_for() -> None:
    pool = Pool(name="p", settings=PoolSettings(), hosts={"p-1": PoolHost()})
    call = call_of("create", pool, cluster_id="test", join="a=a:1", voters=set())
    assert call is not None
    answer = Answer(hosts=(HostAnswer(name="p-2", state="exists"),))
    assert outcome_of(pool, call, answer) == ([], "the provider's answer to create leaves out p-1")
