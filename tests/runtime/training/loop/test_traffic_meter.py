"""Bytes per step, and the advice on compression."""

import pytest

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop import traffic_meter
from distroml.spec import convert_spec

MIB = 2**20


@pytest.mark.parametrize(
    ("uncompressed", "copied", "in_memory", "reason"),
    [
        (MIB, MIB, False, None),
        (MIB, MIB, True, "shared memory"),
        (1024, 0, False, "only 1,024 bytes"),
        (MIB, 62 * MIB, False, "sends 212%"),
        (0, 0, False, "sends nothing"),
    ],
)
def test_a_job_says_once_that_compression_does_not_pay(
    monkeypatch, uncompressed, copied, in_memory, reason
):
    said: list[str] = []
    monkeypatch.setattr(traffic_meter, "say", said.append)
    group = RankGroup(1, 0, 2, "", lambda key, value: None)
    traffic = group.traffic
    traffic.shares_memory = in_memory
    traffic.add(1000 * MIB)  # a recovery
    compression = {"method": "topk", "copy_every_n_steps": 30}
    spec = convert_spec({"compression": compression, "resources": {"workers": 2}})
    meter = traffic_meter.TrafficMeter(group, spec)
    for step in range(1, 100):
        with traffic.compressed(8):
            traffic.add(uncompressed // 8)
        metrics = meter.step()
        with traffic.instead_of(0):
            traffic.add(copied * (step % 30 == 0))
    assert metrics == {"bytes_sent": uncompressed // 8, "bytes_uncompressed": uncompressed}
    assert [reason in line for line in said] == ([True] if reason else [])
