"""Hosts files as people write and save them."""

import pytest

from distroml.deploy.ssh.hosts_file import Host, read_hosts
from distroml.errors import ConfigError

TEXT = """# the lab
GPU-a slots = 4 max-slots=8  # new

\tci@corp@gpu-b:2222\tmax_slots=2
GPU-a slots=4
[fd00::1]:22
cloud_1 name=c address="10.0.0.7" slots=0"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_every_form_of_a_line(tmp_path, encoding, newline):
    (tmp_path / "hosts").write_text(TEXT, encoding, newline=newline)
    assert read_hosts(tmp_path / "hosts") == [
        Host(name="gpu-a", host="GPU-a", slots=4),
        Host(name="gpu-b-2222", host="gpu-b", user="ci@corp", port=2222, slots=2),
        Host(name="fd00--1", host="fd00::1", port=22),
        Host(name="c", host="cloud_1", address="10.0.0.7", slots=0),
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("# none", "names no host"),
        ("a\nb c", "line 2: 'c' follows the host"),
        ("a slots=1\na slots=2", "line 2: 'a' is given differently in line 1"),
        ("a slot=1", "'slot' is none of slots"),
        ("a slots=1 slots=1", "given twice"),
        ("a slots=-1", "from 0 to 1024"),
        ("a:70000", "the port of ssh"),
        ("gpu-[1-4]", "without ranges"),
        ("-v", "not a host's name"),
        ("a name=../b", "cannot be a node's name"),
        ("ci:hush@a", "only a user's name"),
    ],
)
def test_mistakes_are_named(tmp_path, text, expected):
    (tmp_path / "hosts").write_text(text)
    with pytest.raises(ConfigError, match=expected) as caught:
        read_hosts(tmp_path / "hosts")
    assert "hush" not in caught.value.detail
