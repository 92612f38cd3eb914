"""Where nodes go in allocations of any size, and what they get from their host."""

import pytest

from distroml.deploy.slurm import layout, task
from distroml.errors import ConfigError
from distroml.node.config.checked import load
from distroml.security.bootstrap import bootstrap


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_any_number_of_hosts_makes_a_secured_cluster_with_the_same_voters(count, tmp_path):
    addresses = {f"h{number}": f"127.0.0.{number + 1}" for number in range(count)}
    offers = [layout.Offer(host, 4, tuple(range(7001, 7007)), 4, 0) for host in addresses]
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


def offer(processors, **variables):
    return task.offer("h", (), {"SLURM_CPUS_ON_NODE": str(processors), **variables})


def test_slots_are_the_setting_or_gpus_or_processors():
    assert offer(64).slots == 64
    assert offer(64, SLURM_GPUS_ON_NODE="8").slots == 8
    assert offer(64, SLURM_GPUS_ON_NODE="8", DISTROML_SLOTS="0").slots == 0
    with pytest.raises(ConfigError, match="DISTROML_SLOTS"):
        offer(1, DISTROML_SLOTS="many")


def test_too_few_processors_are_named_with_the_option_that_gives_more():
    enough = [offer(1), offer(8, SLURM_GPUS_ON_NODE="4"), offer(1, DISTROML_SLOTS="0")]
    assert not layout.cpu_warning(enough)
    assert "--cpus-per-gpu" in layout.cpu_warning([*enough, offer(1, SLURM_GPUS_ON_NODE="1")])
    assert "--cpus-per-task" in layout.cpu_warning([offer(1, DISTROML_SLOTS="4")])


def test_nodes_get_their_owners_variables_but_not_the_rank_of_their_task():
    kept = {"SLURM_TMPDIR": "/local", "CUDA_VISIBLE_DEVICES": "2", "DISTROML_NODE_TIMEOUT_MS": "1"}
    dropped = {"SLURM_PROCID": "1", "SLURM_NTASKS": "3", "PMI_RANK": "1"}
    environ = task.node_environment(kept | dropped)
    assert kept.items() <= environ.items()
    assert dropped.keys().isdisjoint(environ)
