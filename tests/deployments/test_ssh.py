"""``distroml up`` and ``down`` against real ssh servers in network namespaces, with one shared home."""

import json

import pytest

from tests.deployments.bare_host import bare_host
from tests.deployments.tools import ROOT, program

pytestmark = pytest.mark.timeout(900)

NODES = "home/.local/state/distroml/clusters/default"
THREE = "# the lab\r\ngpu-1 slots=1\r\nresearcher@gpu-2:2222 name=b slots=1\r\nalias slots=0\r\n"
SERVERS = """
useradd --no-log-init -m -k /dev/null -d $PWD/home -p '*' -s /bin/bash researcher
id sshd || useradd --system sshd
echo 'printf "Welcome to the lab"' > home/.bashrc
for key in host_key user_key; do ssh-keygen -q -t ed25519 -N '' -f $key; done
echo "gpu-?,[gpu-2]:2222,192.0.2.3 $(cat host_key.pub)" > known_hosts
echo "changed $(cat user_key.pub)" >> known_hosts
echo '192.0.2.4 unknown changed' >> /etc/hosts
mkdir /run/sshd
ip link add hub up type bridge
ip address add 192.0.2.254/24 dev hub
for n in 1 2 3 4; do
  echo "192.0.2.$n gpu-$n" >> /etc/hosts
  ip netns add gpu-$n
  ip link add to-$n up master hub type veth peer eth0 netns gpu-$n
  ip -n gpu-$n address add 192.0.2.$n/24 dev eth0
  ip -n gpu-$n link set eth0 up
  ip -n gpu-$n link set lo up
  nsenter --net=/run/netns/gpu-$n $(command -v sshd) -f $PWD/sshd_config -E $PWD/sshd.log
done
"""
SSHD_CONFIG = """
Port 22
Port 2222
HostKey {directory}/host_key
AuthorizedKeysFile {directory}/user_key.pub
StrictModes no
PidFile none
SetEnv {variables}
"""
SSH_CONFIG = """
User researcher
IdentityFile {directory}/user_key
UserKnownHostsFile {directory}/known_hosts
KexAlgorithms curve25519-sha256
Host alias
  HostName 192.0.2.3
  RequestTTY force
  RemoteCommand tmux
"""
JOB = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor(20 + dist.get_rank())
dist.all_reduce(total)
print("the sum is", int(total))
dist.destroy_process_group()
"""


@pytest.fixture
def lab():
    program("sshd")
    with bare_host() as host:
        variables = " ".join(f'"{k}={v}"' for k, v in host.variables.items() if k != "HOME")
        host.write("sshd_config", SSHD_CONFIG.format(directory=host.directory, variables=variables))
        host.write("ssh_config", SSH_CONFIG.format(directory=host.directory))
        host.run(SERVERS)
        host.wait_for("(($(grep -c 'listening on 0.0.0.0' sshd.log) == 8))")
        yield host


def up(lab, hosts, options="", code=0):
    lab.write("hosts.txt", hosts)
    said = lab.run(f"distroml up hosts.txt --json --ssh-config ssh_config {options}", code)
    return said if code else json.loads(said)


def test_each_bad_host_is_named_and_no_host_is_changed(lab):
    known_hosts = lab.run("cat known_hosts")
    said = up(lab, "gpu-1\nunknown\nchanged\nstranger@gpu-2\ngpu-3:4\n", code=2)
    assert "ssh_config unknown' once, and check its fingerprint" in said
    assert "Its host key has changed" in said
    assert "-l stranger gpu-2' must work without a password" in said
    assert "':4' is the port of ssh" in said
    assert "gpu-1" not in said

    for hosts, options, expected in [
        ("gpu-3\nalias", "", "alias: it is the same machine as gpu-3"),
        ("gpu-1\ngpu-2 address=nowhere", "", "gpu-1: the name 'nowhere' is not known there"),
        ("gpu-1\ngpu-2", "--http-port 2222", "gpu-1, gpu-2: port 2222 cannot be used"),
        ("gpu-1", "--dir /opt/distroml-data", "gpu-1: /opt cannot be written"),
        ("gpu-1", "--python '~/no such/python'", "home/no such/python"),
    ]:
        assert expected in up(lab, hosts, options, code=2)
    lab.run("python3 -m venv --without-pip empty")
    assert "has no DistroML" in up(lab, "gpu-1", "--python $PWD/empty/bin/python", code=2)
    assert lab.run("cat known_hosts") == known_hosts
    assert lab.run("ls -A home") == ".bashrc\n"


def test_a_cluster_is_installed_trains_grows_and_is_deleted(lab):
    lab.write("patient.toml", "election_timeout_ms = 1500\nnode_timeout_ms = 30000\n")
    first = up(lab, THREE, f"--install '{ROOT}' --config patient.toml --timeout 60")
    assert first["urls"] == [f"https://{host}:8101" for host in ("gpu-1", "gpu-2", "192.0.2.3")]
    assert len(lab.run("ls -d home/.local/state/distroml/releases/*/").split()) == 1
    lab.write("job/train.py", JOB)
    submit = "distroml submit --name sum --workers 2 --no-standby -- python train.py"
    assert "the sum is 41" in lab.run(f"cd job; {submit}")
    lab.run(
        f"distroml logout; DISTROML_CA_FILE={NODES}/b/ca.crt distroml jobs --url https://gpu-1:8101",
        77,
    )

    lab.run(f"kill -9 $(head -1 {NODES}/alias/node.pid)")
    moved = THREE.replace("alias", "alias address=gpu-3")
    assert "running nodes know this voter as 192.0.2.3" in up(lab, moved, code=2)
    lab.write("wrong.toml", "log_levl = 'debug'")
    assert "'log_levl' is not a setting" in up(lab, THREE, "--config wrong.toml", code=2)
    grown = up(lab, f"gpu-4 slots=0\n{THREE}")
    assert grown["started"] == ["gpu-4", "alias"]
    assert [node["name"] for node in grown["nodes"] if node["role"] == "learner"] == ["gpu-4"]
    assert (
        lab.run(f"cd {NODES}/gpu-4; stat -c %a . node.key; find . -name admin-token")
        == "700\n600\n"
    )
    assert "COMPLETED" in lab.run("distroml job sum")
    elsewhere = "XDG_CONFIG_HOME=$PWD/other distroml up hosts.txt --ssh-config ssh_config"
    assert "a cluster with other keys" in lab.run(elsewhere, 2)

    assert lab.run("distroml down gpu-4") == "gpu-4: stopped\n"
    lab.run("sed -i /gpu-4/d /etc/hosts")
    assert "gpu-4: ssh: Could not resolve" in lab.run("distroml down --delete", 5)
    assert lab.run(f"ls {NODES}") == "gpu-4\n"
    lab.wait_for("! grep -qs 'distroml[.][nr]' /proc/[0-9]*/cmdline")
    lab.run("distroml down --delete --force")
    assert json.loads(lab.run("cat .config/distroml/credentials.json")) == {"logins": []}
    assert "has started no cluster" in lab.run("distroml down", 3)


def test_a_node_that_ends_at_once_is_reported_with_its_log(lab):
    lab.run(f"cp -r '{ROOT}/distroml' packages")
    lab.write("node.toml", "store_dir = '/opt/store'")
    said = up(lab, "gpu-1 slots=0", "--config node.toml", code=5)
    assert "gpu-1: its node has ended" in said
    assert "/opt/store" in said
    lab.run(f"rm -r {NODES}")  # as on a host with a home of its own
    assert "may still run at gpu-1" in up(lab, "gpu-2 name=gpu-1", code=2)
