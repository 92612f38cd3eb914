"""Who votes, and what may change once a cluster is founded."""

import pytest

from distroml.deploy.ssh.hosts_file import Host
from distroml.deploy.ssh.plan import Cluster, settings_of, with_hosts, with_options
from distroml.errors import ConfigError


def hosts(names):
    return [Host(name=name, host=name, address=name) for name in names]


NEW = Cluster(name="lab")
FOUNDED = with_hosts(NEW, hosts("abcd"), None)


@pytest.mark.parametrize(
    ("names", "voters"), [("ba", "b"), ("abc", "abc"), ("abcdefghij", "abcde")]
)
def test_the_first_hosts_vote(names, voters):
    assert "".join(with_hosts(NEW, hosts(names), None).voters) == voters


def test_voters_and_absent_hosts_are_kept_and_new_hosts_learn():
    added = Host(name="e", host="e", address="fd00::5")
    later = with_hosts(FOUNDED, [added, *hosts("cb")], None)
    assert "".join(later.hosts) == "abcde"
    settings = settings_of(later, added)
    assert settings["join"] == "a=a:7101,b=b:7101,c=c:7101"
    assert (settings["listen"], settings["advertise"]) == ("[::]:7101", "[fd00::5]:7101")


@pytest.mark.parametrize(
    ("cluster", "names", "voters", "expected"),
    [
        (NEW, "abc", 2, "must be 1, 3, 5 or 7"),
        (NEW, "ab", 3, "at most 2"),
        (NEW, ["localhost", "b"], None, "add address="),
        (FOUNDED, "abc", 1, "created with --voters 3"),
        (FOUNDED, "axy", None, "must have most of them"),
    ],
)
def test_hosts_that_make_no_cluster(cluster, names, voters, expected):
    with pytest.raises(ConfigError, match=expected):
        with_hosts(cluster, hosts(names), voters)


@pytest.mark.parametrize(
    ("cluster", "options", "expected"),
    [
        (FOUNDED, {"dir": "/scratch"}, "created with --dir"),
        (NEW, {"http_port": 7101}, "two ports"),
        (NEW, {"settings": {"insecure": True}}, "Remove insecure"),
        (NEW, {"settings": {"node": {}}}, "node must be a string"),
    ],
)
def test_options_that_are_refused(cluster, options, expected):
    with pytest.raises(ConfigError, match=expected):
        with_options(cluster, options)
