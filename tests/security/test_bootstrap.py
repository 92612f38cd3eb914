"""A cluster's CA, certificates and admin token are made once, and mended where they must be."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from distroml.cli.main import run
from distroml.errors import ConfigError
from distroml.security import certificates
from distroml.security.bootstrap import bootstrap

NODES = {"a": ["gpu-a", "[fd00:0::1]"], "b": ["gpu-b"]}


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def changed_by_bootstrap(directory, nodes=NODES):
    before = contents(directory)
    bootstrap(directory, nodes)
    return {name for name, data in contents(directory).items() if before.get(name) != data}


def test_the_command_gives_each_node_its_hosts_and_the_common_ones(tmp_path):
    assert run(["certs", "cluster", "--dir", str(tmp_path), "--host", "lb", "a=x,::1", "b"]) == 0
    assert certificates.describe_file(tmp_path / "a.crt").hosts == ["x", "::1", "lb"]
    assert certificates.describe_file(tmp_path / "b.crt").hosts == ["b", "lb"]
    assert (tmp_path / "admin-token").stat().st_mode & 0o777 == 0o600


def test_only_what_is_new_is_made_even_after_calls_at_once(tmp_path):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda _: bootstrap(tmp_path, NODES), range(4)))
    assert changed_by_bootstrap(tmp_path) == set()
    assert changed_by_bootstrap(tmp_path, NODES | {"c": ["gpu-c"]}) == {"c.crt", "c.key"}
    assert changed_by_bootstrap(tmp_path, {"b": ["moved"]}) == {"b.crt", "b.key"}


def test_a_certificate_that_expires_soon_or_lost_its_key_is_renewed(tmp_path):
    bootstrap(tmp_path, NODES)
    certificates.make_node(tmp_path, "a", hosts=(), days=3, force=True)
    assert changed_by_bootstrap(tmp_path) == {"a.crt", "a.key"}
    (tmp_path / "b.key").write_bytes((tmp_path / "a.key").read_bytes())
    assert changed_by_bootstrap(tmp_path) == {"b.crt", "b.key"}


def test_an_authority_is_never_replaced(tmp_path):
    files = bootstrap(tmp_path, NODES)
    with pytest.raises(ConfigError, match="CA of cluster 'distroml', not 'other'"):
        bootstrap(tmp_path, NODES, cluster="other")
    files.ca.unlink()
    with pytest.raises(ConfigError, match="put it back"):
        bootstrap(tmp_path, NODES)


@pytest.mark.parametrize("wrong", [{"ca": ["x"]}, {"c": ["x:8101"]}, {"": ["x"]}])
def test_nothing_is_made_of_wrong_input(tmp_path, wrong):
    with pytest.raises(ConfigError):
        bootstrap(tmp_path, NODES | wrong)
    assert contents(tmp_path) == {}
