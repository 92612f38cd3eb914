"""Settings as env files, editors and people write them."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.node.config.settings import NodeSettings
from distroml.node.config.sources import read, unknown_variables
from tests.node.config.given import config, refusal, toml


@pytest.mark.parametrize("around", ["{}\r", '"{}"', "'{}'", " {} ", '"{}"\r', "\u00a0{}\t"])
def test_a_variable_is_what_the_env_file_meant(tmp_path: Path, around: str) -> None:
    file = toml(tmp_path, "worker_threads = 2\n")
    given = {
        "NAME": "a", "SLOTS": "3", "INSECURE": "Yes", "LOG_LEVEL": "WARN", "DATA_DIR": f"{tmp_path}/data",
        "HTTP": "127.0.0.1:8102", "CLUSTER_ID": "lab", "CONFIG": file,
    }  # fmt: skip
    made = config(**{f"DISTROML_{name}": around.format(text) for name, text in given.items()})
    said = made.settings
    assert (made.name, made.slots, said.insecure, said.log_level) == ("a", 3, True, "warning")
    assert (made.data_dir, said.cluster_id) == (tmp_path / "data", "lab")
    assert (str(made.http), said.worker_threads) == ("127.0.0.1:8102", 2)


@pytest.mark.parametrize("empty", ["", " ", '""', "''\r"])
def test_an_empty_variable_is_as_good_as_none(tmp_path: Path, empty: str) -> None:
    file = toml(tmp_path, 'name = "a"\nslots = 3\n')
    names = [f"DISTROML_{name.upper()}" for name in NodeSettings.__struct_fields__]
    assert read(["--config", file], dict.fromkeys(names, empty)) == read(["--config", file], {})


def test_an_empty_flag_takes_back_what_the_file_says(tmp_path: Path) -> None:
    file = toml(tmp_path, 's3_region = "eu"\nslots = 3\n')
    made = config("--config", file, "--s3-region", "", "--slots", "")
    assert (made.settings.s3_region, made.slots) == ("", 3)


def test_data_stays_where_a_path_was_taken_literally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for spelled in ('"data"', "data\r", "$HOME", '""'):
        (tmp_path / spelled).mkdir()
        made = config(DISTROML_NAME="a", DISTROML_DATA_DIR=spelled, HOME="/home/someone")
        assert made.data_dir == tmp_path / spelled


def test_a_node_keeps_the_cluster_id_that_it_has_lived_by(tmp_path: Path) -> None:
    given = {
        "DISTROML_NAME": "a",
        "DISTROML_CLUSTER_ID": '"lab"',
        "DISTROML_DATA_DIR": str(tmp_path),
    }
    assert config(**given).settings.cluster_id == "lab"
    (tmp_path / "node.json").write_text(
        '{"name": "a", "cluster_id": "\\"lab\\"", "incarnation": 1}'
    )
    assert config("--name", "a", **given).settings.cluster_id == '"lab"'


def test_paths_are_expanded_as_by_a_shell(tmp_path: Path) -> None:
    made = config("--store-dir", "${DISK}/b", DISTROML_DATA_DIR="$DISK/a", DISK=str(tmp_path))
    assert (made.data_dir, made.store_dir) == (tmp_path / "a", tmp_path / "b")
    assert config(DISTROML_DATA_DIR='"~/x"').data_dir == Path("~/x").expanduser().resolve()
    error = refusal(DISTROML_DATA_DIR="$DISK/a")
    assert (error.field, "$DISK" in error.detail) == ("data_dir", True)


def test_a_variable_may_be_named_in_any_case() -> None:
    given = {"DISTROML_slots": "3", "\ufeffDISTROML_NAME": "a"}
    made = config(**given)
    assert (made.slots, made.name) == (3, "a")
    assert unknown_variables(given) == []
    both = given | {"DISTROML_SLOTS": "4"}
    assert config(**both).slots == 4
    assert unknown_variables(both) == [
        "variable DISTROML_slots has no effect, because DISTROML_SLOTS is set too"
    ]


@pytest.mark.parametrize(
    ("variable", "value", "says"),
    [
        ("SLOTS", "010", "'010' begins with a zero; write 10"),
        ("SLOTS", "four", "'four' was given"),
        ("SLOTS", "−4", "a typographic minus"),
        ("NAME", "gpu–1", "a typographic dash (–, U+2013) where a plain '-' belongs"),
        ("PEERS", "a=127.0.0.1:1,b=127.0.0.1:2\u200b", "an invisible space"),
        ("DATA_DIR", "“/data”", "a typographic quote"),
        ("DATA_DIR", '"/data', "an unterminated quote"),
        ("DATA_DIR", "/data  # the large disk", "a comment"),
        ("INSECURE", "perhaps", "'perhaps' was given"),
    ],
)
def test_what_a_value_has_that_nobody_sees_is_named(variable: str, value: str, says: str) -> None:
    error = refusal(**{f"DISTROML_{variable}": value})
    assert error.field == variable.lower()
    assert says in error.detail


@pytest.mark.parametrize(
    "saved",
    [
        'name = "a"\nslots = 3\n'.encode("utf-8-sig"),
        'name = "a"\nslots = 3\n'.encode("utf-16"),
        b'name = "a"\r\nslots = 3\r\n\x1a',
        b'name = "a"\rslots = 3\r',
    ],
)
def test_the_file_is_read_however_it_was_saved(tmp_path: Path, saved: bytes) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(saved)
    made = config("--config", str(file), DISTROML_CONFIG="other.toml")
    assert (made.name, made.slots) == ("a", 3)


def test_a_setting_given_twice_is_refused_and_no_setting_is_fine(tmp_path: Path) -> None:
    file = toml(tmp_path, "slots = 1\nslots = 2\n")
    assert "line 2: the field 'slots' is given twice" in refusal("--config", file).detail
    assert read(["--config", toml(tmp_path, "# later\n")], {}) == NodeSettings()


@pytest.mark.parametrize(
    ("path", "says"),
    [
        ("s3://bucket/jobs", "is a URL"),
        ("file:///data", "is a URL"),
        ("$(pwd)/data", "only a shell expands"),
        ("`pwd`/data", "only a shell expands"),
        ("${DATA:-/data}", "only a shell expands"),
    ],
)
def test_what_is_no_path_makes_no_directory_of_that_name(path: str, says: str) -> None:
    for setting in ("DATA_DIR", "STORE_DIR"):
        assert says in refusal(**{f"DISTROML_{setting}": path}).detail
