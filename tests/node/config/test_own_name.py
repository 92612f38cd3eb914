"""A node that was given no name stays the one that it was, whatever its host is called now."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from distroml.errors import ConfigError
from distroml.node.config import checked, own_name
from distroml.node.config.checked import NodeConfig, load
from distroml.runtime.agent.identity import DataDirectory

FIRST, SECOND, THIRD = "3f2a9c0d11be", "9bc07e55a1d2", "0c0c0c0c0c0c"
VOTERS = "a=127.0.0.1:7101,b=127.0.0.1:7102,c=127.0.0.1:7103"


@pytest.fixture
def on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """``on(host, flags)``: the configuration of a node that starts there."""
    monkeypatch.setattr(checked, "_HOME", tmp_path / "home")

    def start(host: str, *flags: str) -> NodeConfig:
        monkeypatch.setattr(own_name.socket, "gethostname", lambda: host)
        return load(flags, {})

    return start


def live(config: NodeConfig) -> DataDirectory:
    """Use the data directory as the node does; it is held until it is closed."""
    held = DataDirectory(config.data_dir, name=config.name, cluster_id=config.settings.cluster_id)
    held.next_incarnation()
    return held


def refusal(start, *args: str) -> str:
    with pytest.raises(ConfigError) as caught:
        start(*args)
    assert caught.value.field == "data_dir"
    return caught.value.detail


def test_a_new_node_is_named_for_its_host(on, tmp_path: Path) -> None:
    made = on("gpu1.lan.example")
    assert (made.name, made.data_dir) == ("gpu1", tmp_path / "home/gpu1")
    assert on("gpu1", "--data-dir", str(tmp_path / "data")).name == "gpu1"


@pytest.mark.parametrize("later", [SECOND, "renamed"])
def test_with_its_old_directory_it_is_the_same_node(on, tmp_path: Path, later: str) -> None:
    flags = ("--data-dir", str(tmp_path / "volume"))
    live(on(FIRST, *flags)).close()
    (tmp_path / "volume").rename(tmp_path / "mounted elsewhere")
    flags = ("--data-dir", str(tmp_path / "mounted elsewhere"))
    again = on(later, *flags)
    assert (again.name, list(again.voters)) == (FIRST, [FIRST])
    live(again).close()
    assert on(later, *flags, "--join", VOTERS, "--listen", "127.0.0.1:9").name == FIRST


def test_a_copy_is_no_second_node_of_that_name_unless_one_says_so(on, tmp_path: Path) -> None:
    live(on("gpu1", "--data-dir", str(tmp_path / "data"))).close()
    copy = shutil.copytree(tmp_path / "data", tmp_path / "copy")
    said = refusal(on, "gpu2", "--data-dir", str(copy))
    assert f"{copy} is that of node 'gpu1'" in said
    assert "--name gpu1" in said
    moved = on("gpu2", "--data-dir", str(copy), "--name", "gpu1")
    live(moved).close()
    assert on("gpu2", "--data-dir", str(copy)).name == "gpu1", "it was said once"


@pytest.mark.parametrize("name", [FIRST, "gpu1"])
def test_a_directory_of_a_version_that_kept_no_host(on, tmp_path: Path, name: str) -> None:
    flags = ("--data-dir", str(tmp_path))
    record = {"name": name, "cluster_id": "distroml", "incarnation": 4}
    (tmp_path / "node.json").write_text(json.dumps(record))
    assert on(name, *flags).name == name
    if name == FIRST:
        assert on(SECOND, *flags).name == FIRST
    else:
        assert "--name gpu1" in refusal(on, SECOND, *flags)


def test_a_container_made_anew_finds_its_directory_at_home(on) -> None:
    first = live(on(FIRST))
    second = live(on(SECOND))
    assert second.path.name == SECOND, "the first one runs"
    second.close()
    assert on(THIRD).name == SECOND
    first.close()
    assert on(FIRST).name == FIRST
    assert on(THIRD, "--cluster-id", "other").name == THIRD
    assert on("gpu1").name == "gpu1"


def test_pods_of_a_deployment_follow_each_other_and_no_others(on) -> None:
    live(on("train-6d4cf56db6-x7k2p")).close()
    assert on("train-7c5ddbdf54-9zq4m").name == "train-6d4cf56db6-x7k2p"
    assert on("serve-7c5ddbdf54-9zq4m").name == "serve-7c5ddbdf54-9zq4m"
    assert on("train-0").name == "train-0"


def test_a_voter_is_the_one_of_its_host_or_directory(on, tmp_path: Path) -> None:
    flags = ("--peers", VOTERS, "--data-dir", str(tmp_path / "data"))
    live(on("b", *flags)).close()
    assert on(FIRST, *flags).name == "b"
    with pytest.raises(ConfigError, match="'gpu1' is not in peers"):
        on("gpu1", "--peers", VOTERS)


def test_a_damaged_directory_of_another_container_stops_nobody(on, tmp_path: Path) -> None:
    live(on(FIRST)).close()
    damaged = tmp_path / "home" / SECOND
    damaged.mkdir()
    (damaged / "node.json").write_text("{")
    assert on(THIRD).name == FIRST
