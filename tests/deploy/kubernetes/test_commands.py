"""``python -m distroml.kubernetes``: the Secrets, and bad input."""

import subprocess

import pytest
import yaml

from distroml.consensus.raft.types import MAX_VOTERS
from distroml.consensus.state import MAX_NODES_BEFORE_LARGE_RUNS
from distroml.deploy.kubernetes.__main__ import run, secrets
from distroml.deploy.kubernetes.scaling import MAX_LEARNERS, learner_name
from distroml.errors import ConfigError
from distroml.security.certificates import describe_file
from tests.deployments.kubernetes.manifests import pod_spec


def test_learners_get_nothing_with_which_to_pass_for_the_api_or_an_admin(tmp_path):
    secrets(tmp_path, namespace="ml", learners=1, host=("train.example",))
    made = yaml.safe_load((tmp_path / "kustomization.yaml").read_text())["secretGenerator"]
    voters, learners, operator = (one["files"] for one in made)
    assert learners == ["ca.crt", "distroml-learner-0.crt", "distroml-learner-0.key"]
    assert "ca.key" not in voters + operator
    of_api = {"distroml", "distroml.ml.svc", "localhost", "train.example"}
    assert of_api <= set(describe_file(tmp_path / "distroml-2.crt").hosts)
    assert not of_api & set(describe_file(tmp_path / "distroml-learner-0.crt").hosts)


@pytest.mark.slow
def test_as_many_learners_as_a_cluster_holds_find_their_keys_in_secrets_that_fit(tmp_path):
    assert MAX_LEARNERS == MAX_NODES_BEFORE_LARGE_RUNS - MAX_VOTERS
    secrets(tmp_path, namespace="n" * 63, learners=MAX_LEARNERS)
    made = yaml.safe_load((tmp_path / "kustomization.yaml").read_text())["secretGenerator"]
    files = {one["name"]: one["files"] for one in made}
    for names in files.values():
        assert sum((tmp_path / name).stat().st_size for name in names) < 2**20
    sources = pod_spec("StatefulSet", "distroml-learner")["volumes"][0]["projected"]["sources"]
    mounted = [name for one in sources for name in files[one["secret"]["name"]]]
    own = (f"{learner_name(at)}.{end}" for at in range(MAX_LEARNERS) for end in ("crt", "key"))
    assert mounted == ["ca.crt", *own]


@pytest.mark.integration
def test_git_sees_none_of_it_and_a_second_run_changes_nothing(tmp_path):
    directory = tmp_path / "secrets"
    secrets(directory, learners=1)
    before = {path: path.read_bytes() for path in directory.iterdir()}
    secrets(directory, learners=1)
    assert {path: path.read_bytes() for path in directory.iterdir()} == before
    assert not subprocess.check_output("git init -q && git status -s", shell=True, cwd=tmp_path)


def test_a_wrong_directory_or_namespace_is_refused_before_anything_is_written(tmp_path):
    (tmp_path / "kustomization.yaml").touch()
    with pytest.raises(ConfigError, match="has other files"):
        secrets(tmp_path)
    with pytest.raises(ConfigError, match="--namespace"):
        secrets(tmp_path / "secrets", namespace="My Team")
    assert [path.stat().st_size for path in tmp_path.iterdir()] == [0]


def test_the_operator_names_a_wrong_setting(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    with pytest.raises(ConfigError, match="must not exceed"):
        run(learner_slots=1, min_learners=2, max_learners=1)
    with pytest.raises(ConfigError, match="not a readable kubeconfig"):
        run(learner_slots=1, max_learners=1)
