"""Labels of nodes and selectors of jobs, as people write them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from distroml.cli.specfile import read_spec
from distroml.errors import ConfigError, InvalidSpec
from distroml.node.config import sources
from distroml.spec import parse_spec
from distroml.spec.node_labels import parse_labels, selector_text, terms_of

LABELS = {"gpu": "a100", "ssd": "", "cores": "32", "example.com/spot": "true"}


def matches(selector: Any) -> bool:
    spec = parse_spec(json.dumps({"node_selector": selector}).encode())
    return all(term.holds(LABELS) for term in terms_of(selector_text(spec.node_selector)))


def test_a_selector_means_what_it_means_in_kubernetes() -> None:
    holding = ["", "gpu == a100", "gpu in (t4, a100),ssd", "zone!=a", "zone notin (a)", "!zone"]
    for selector in (*holding, "cores>16,cores<64", {"example.com/spot": True, "cores": 32}):
        assert matches(selector), selector
    for selector in ("gpu=A100", "ssd,zone", "!ssd", "gpu notin (a100)", "cores>32", "gpu<1"):
        assert not matches(selector), selector


@pytest.mark.parametrize(
    "selector",
    [
        "gpu=a 100",
        "gpu in ()",
        "gpu in (a",
        "a,,b",
        "=a",
        "cores>many",
        {"a": "b,c"},
        {"a": 1.5},
        ["a"],
    ],
)
def test_a_malformed_selector_is_refused_by_its_field(selector: Any) -> None:
    with pytest.raises(InvalidSpec, match="node_selector"):
        matches(selector)


def test_values_in_yaml_stay_as_they_were_typed(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text("node_selector: {cuda: 12.10, ssd: yes}")
    assert read_spec(str(file))["node_selector"] == {"cuda": "12.10", "ssd": "yes"}


def test_labels_come_from_a_flag_a_variable_or_a_table(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('[labels]\nssd = true\ncores = 32\n"example.com/zone" = "a"')
    given = sources.read(["--config", str(file)], {}).labels
    assert parse_labels(given) == {"ssd": "true", "cores": "32", "example.com/zone": "a"}
    for argv, environ in ((["--labels", "a=b, c"], {}), ([], {"DISTROML_LABELS": '"a=b,c"'})):
        assert parse_labels(sources.read(argv, environ).labels) == {"a": "b", "c": ""}


@pytest.mark.parametrize(
    "labels", ["a=b c", "a=1,a=2", "node=x", "=a", ",".join(f"l{n}" for n in range(33))]
)
def test_malformed_labels_are_refused(labels: str) -> None:
    with pytest.raises(ConfigError, match=r"^labels: '"):
        parse_labels(labels)
