"""Where nodes go in allocations of any size, and what they get from their host."""

import pytest

from distroml.config.checked import load
from distroml.errors import ConfigError
from distroml.security.bootstrap import bootstrap
from distroml.slurm import layout, task


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_any_number_of_hosts_makes_a_secured_cluster_with_the_same_voters(count, tmp_path):
    addresses = {f"h{number}": f"127.0.0.{number + 1}" for number in range(count)}
    offers = [layout.Offer(host, 4, tuple(range(7001, 7007))) for host in addresses]
    nodes = layout.place(offers, addresses)
    hosts = {node.name: [node.address] for node in nodes}
    plan = layout.plan(nodes, bootstrap(tmp_path, hosts, cluster=layout.CLUSTER_ID))
    assert plan.keys() == addresses.keys()
    for of_host in plan.values():
        configs = [load([f"--name={name}", *flags], {}) for name, flags in of_host.items()]
        assert sum(config.slots for config in configs) == 4
        ports = {at.port for config in configs for at in (config.listen, config.http)}
        assert len(ports) == 2 * len(configs)
        for config in configs:
            assert list(config.voters) == ["node-0", "node-1", "node-2"]
            assert all((config.auth, config.certificate, config.security.authenticates))


def test_slots_are_the_setting_or_gpus_or_processors():
    environ = {"SLURM_CPUS_ON_NODE": "64"}
    assert task.slots(environ) == 64
    assert task.slots(environ | {"SLURM_GPUS_ON_NODE": "8"}) == 8
    assert task.slots(environ | {"SLURM_GPUS_ON_NODE": "8", "DISTROML_SLOTS": "0"}) == 0
    with pytest.raises(ConfigError, match="DISTROML_SLOTS"):
        task.slots({"DISTROML_SLOTS": "many"})


def test_nodes_get_their_owners_variables_but_not_the_rank_of_their_task():
    kept = {"SLURM_TMPDIR": "/local", "CUDA_VISIBLE_DEVICES": "2", "DISTROML_NODE_TIMEOUT_MS": "1"}
    dropped = {"SLURM_PROCID": "1", "SLURM_NTASKS": "3", "PMI_RANK": "1"}
    environ = task.node_environment(kept | dropped)
    assert kept.items() <= environ.items()
    assert dropped.keys().isdisjoint(environ)
