"""What a node makes of ``nvidia-smi``: of several generations of drivers, and of sick ones."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from distroml.model.nodes.gpus import GpuDevice, GpuSample
from distroml.runtime.accelerators import smi_output
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.visibility import AmbiguousIndexes, hides_all, visible
from tests.standin import Host

GIB = 2**30


def discovery_of(host: Host, timeout_s: float = 60.0, **variables: str) -> GpuDiscovery:
    return GpuDiscovery({"PATH": host.path, **variables}, timeout_s=timeout_s)


def scripted(directory: Path, script: str) -> GpuDiscovery:
    (directory / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "nvidia-smi").chmod(0o755)
    return GpuDiscovery({"PATH": f"{directory}:{os.defpath}"})


@pytest.mark.parametrize("driver", ["470.256.02", "580.65.06"])
async def test_gpus_are_found_and_a_lost_one_leaves_the_others_measured(
    tmp_path: Path, driver: str
) -> None:
    """The older driver refuses two fields, and prints nothing but an error while one GPU is lost."""
    host = Host(tmp_path, 3, driver=driver)
    discovery = discovery_of(host)
    readings = await discovery.refresh()
    found = discovery.devices
    assert [one.uuid for one in found] == host.uuids
    assert found[1] == GpuDevice(
        uuid=host.uuids[1], index=1, model=host.model, memory_bytes=16 * GIB, links=(0, 2)
    )
    assert (readings.driver_version, readings.cuda_version, readings.problem) == (
        driver,
        "13.0",
        "",
    )
    assert readings.samples[0] == GpuSample(
        uuid=host.uuids[0],
        utilization_percent=50,
        memory_busy_percent=0,
        memory_used_bytes=GIB,
        ecc_errors=0,
    )
    host.lose_gpu(1)
    host.break_gpu(2)
    readings = await discovery.refresh()
    assert [(one.lost, one.ecc_errors) for one in readings.samples] == [
        (False, 0),
        (True, None),
        (False, 1),
    ]
    assert discovery.devices == found


@pytest.mark.parametrize("driver", ["535.104.05", "580.65.06"])
async def test_a_lost_gpu_breaks_nccl_even_if_the_node_never_saw_it(
    tmp_path: Path, driver: str
) -> None:
    host = Host(tmp_path, 3, driver=driver)
    discovery = discovery_of(host)
    host.lose_gpu(1)
    assert (await discovery.refresh()).breaks_nccl
    host.repair_gpu(1)
    host.break_gpu(1)
    assert not (await discovery.refresh()).breaks_nccl


async def test_the_only_gpu_can_be_lost(tmp_path: Path) -> None:
    host = Host(tmp_path, 1)
    discovery = discovery_of(host)
    await discovery.refresh()
    host.lose_gpu(0)
    assert (await discovery.refresh()).samples == (GpuSample(uuid=host.uuids[0], lost=True),)


async def test_a_failed_query_tells_nothing_of_the_gpus(tmp_path: Path) -> None:
    host = Host(tmp_path, 1)
    discovery = discovery_of(host)
    host.break_driver()
    assert "Driver/library version mismatch" in (await discovery.refresh()).problem
    assert discovery.devices is None
    host.repair_driver()
    assert not (await discovery.refresh()).problem
    host.break_driver()
    assert (await discovery.refresh()).samples == ()
    assert len(discovery.devices) == 1


async def test_a_call_that_hangs_is_ended_and_the_next_one_works(tmp_path: Path) -> None:
    host = Host(tmp_path, 1)
    host.hang_driver()
    discovery = discovery_of(host, timeout_s=0.05)
    assert "did not respond within" in (await discovery.refresh()).problem
    assert discovery.readings.hangs
    await asyncio.wait_for(discovery._smi._child.wait(), 60)
    host.repair_driver()
    discovery._smi._timeout_s = 60.0
    assert not (await discovery.refresh()).problem
    assert not discovery.readings.hangs


async def test_a_call_that_cannot_be_killed_gets_no_company(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path, 1)
    host.hang_driver()
    discovery = discovery_of(host, timeout_s=0.05)
    monkeypatch.setattr(os, "killpg", lambda *_: None)
    await discovery.refresh()
    stuck = discovery._smi._child
    try:
        assert f"(pid {stuck.pid}) hangs" in (await discovery.refresh()).problem
        assert discovery.readings.hangs
    finally:
        stuck.kill()
        await stuck.wait()


@pytest.mark.parametrize(
    ("script", "problem"),
    [
        ("exec yes", "printed more than"),
        ("kill -SEGV $$", "ended by signal 11"),
        ("exit 0", "(no output)"),
        ("printf '\\377\\376'", "lists no GPU"),
        ("""echo 'Field "uuid" is not a valid field to query.'""", "not a valid field"),
    ],
)
async def test_nonsense_is_a_failed_query(tmp_path: Path, script: str, problem: str) -> None:
    discovery = scripted(tmp_path, script)
    assert problem in (await discovery.refresh()).problem
    assert discovery.devices is None
    assert not discovery.readings.hangs
    await asyncio.wait_for(discovery._smi._child.wait(), 60)


async def test_mig_instances_take_the_place_of_their_gpu_and_share_its_faults(
    tmp_path: Path,
) -> None:
    listing = tmp_path / "listing"
    listing.write_text(
        "GPU 0: NVIDIA A100-SXM4-40GB (UUID: GPU-aa)\n"
        "  MIG 3g.20gb     Device  0: (UUID: MIG-b0)\n"
        "  MIG 1g.5gb Device 1: (UUID: MIG-GPU-aa/7/0)\n"
    )
    row = "GPU-aa, 0, 00000000:07:00.0, [Insufficient Permissions], [Insufficient Permissions], [N/A], [N/A], 570.86.15, 2, Enabled, 8.0, None, NVIDIA A100-SXM4-40GB"
    discovery = scripted(
        tmp_path, f'case "$1" in -L) cat {listing};; --query*) echo "{row}";; esac'
    )
    readings = await discovery.refresh()
    assert [(one.uuid, one.model, one.memory_bytes, one.mig) for one in discovery.devices] == [
        ("MIG-b0", "NVIDIA A100-SXM4-40GB MIG 3g.20gb", 20 * 10**9, True),
        ("MIG-GPU-aa/7/0", "NVIDIA A100-SXM4-40GB MIG 1g.5gb", 5 * 10**9, True),
    ]
    assert readings.samples[0] == GpuSample(uuid="MIG-b0", ecc_errors=2)
    listing.write_text(
        "GPU 0: NVIDIA A100 (UUID: GPU-aa)\n  MIG 7g.40gb Device 0: (UUID: MIG-c0)\n"
    )
    assert not any(one.lost for one in (await discovery.refresh()).samples)
    assert [one.uuid for one in discovery.devices] == ["MIG-c0"]


async def test_a_node_has_only_the_gpus_that_its_variable_names(tmp_path: Path) -> None:
    host = Host(tmp_path, 3)
    discovery = discovery_of(host, CUDA_VISIBLE_DEVICES="1")
    await discovery.refresh()
    host.lose_gpu(1)
    assert [(one.uuid, one.lost) for one in (await discovery.refresh()).samples] == [
        (host.uuids[1], True)
    ]
    assert not discovery_of(host, CUDA_VISIBLE_DEVICES="").has_program


@pytest.mark.parametrize(
    ("cells", "sample"),
    [
        (
            "[N/A], [N/A], [Not Supported], [Not Supported], 580.95.05, [N/A], [N/A], 12.1, [N/A]",
            {},
        ),
        (
            "32607, 0, [GPU requires reset], [N/A], 575.64, [N/A], [N/A], 12.0, [N/A]",
            {"memory_used_bytes": 0, "recovery_action": "Reset"},
        ),
        (
            "81559, ERR!, 3, ERR!, 580.65.06, 0, Disabled, 9.0, Drain and Reset",
            {"utilization_percent": 3, "ecc_errors": 0, "recovery_action": "Drain and Reset"},
        ),
        (
            "[GPU is lost], [GPU is lost], [Unknown Error], [Unknown Error], 450.80.02, [N/A], [N/A], [N/A], [N/A]",
            {"lost": True},
        ),
    ],
)
def test_a_value_that_is_no_number_is_not_known(cells: str, sample: dict) -> None:
    output = f"WARNING: infoROM is corrupted at gpu 0000:01:00.0\nGPU-1, 0, 00000000:01:00.0, {cells}, A, B\n"
    (card,) = smi_output.cards(output, smi_output.FIELDS)
    assert (card.sample, card.device.model) == (GpuSample(uuid="GPU-1", **sample), "A, B")


def test_links_and_versions_are_read_among_other_columns() -> None:
    matrix = (
        "\t\x1b[4mGPU0\tGPU1\tGPU2\tNIC0\tCPU Affinity\tNUMA Affinity\tGPU NUMA ID\x1b[0m\n"
        "GPU0\t X \tNV4\tSYS\tPIX\t0-31\t0\t\tN/A\nGPU1\tNV4\t X \tSYS\tPIX\t0-31\t0\t\tN/A\n"
        "GPU2\tSYS\tSYS\t X \tSYS\t32-63\t1\t\tN/A\nNIC0\tPIX\tPIX\tSYS\t X \n\nLegend:\n\n  NV#  = Connection\n"
    )
    assert smi_output.nvlinks(matrix) == {0: (1,), 1: (0,), 2: ()}
    assert smi_output.nvlinks("Failed to run topology matrix") == {}
    assert smi_output.cuda_version("KMD Version   : 610.43.02\nCUDA UMD Version   : 13.3") == "13.3"
    assert smi_output.cuda_version("CUDA Version   : Not Found") == ""


def devices(*models: str) -> list[GpuDevice]:
    uuids = ("GPU-ab0", "GPU-ab1", "GPU-cd2")
    return [
        GpuDevice(uuid=uuid, index=index, model=model, memory_bytes=1)
        for index, (uuid, model) in enumerate(zip(uuids, models, strict=True))
    ]


@pytest.mark.parametrize(
    ("value", "indexes"),
    [
        ("2, 0", [0, 2]),
        ("GPU-c,GPU-ab1", [1, 2]),
        ("GPU-ab", []),
        ("0,-1,2", [0]),
        ("1,7,0", [1]),
        ("NoDevFiles", []),
        ("", []),
        ("-1", []),
    ],
)
def test_the_variable_is_read_as_cuda_reads_it(value: str, indexes: list[int]) -> None:
    environ = {"CUDA_VISIBLE_DEVICES": value}
    assert [one.index for one in visible(devices(*"AAA"), {}, environ)] == indexes
    assert hides_all(environ) == (value in ("", "-1"))


def test_indexes_among_different_models_are_not_guessed() -> None:
    mixed, environ = devices(*"ABB"), {"CUDA_VISIBLE_DEVICES": "0"}
    with pytest.raises(AmbiguousIndexes, match="CUDA_DEVICE_ORDER=PCI_BUS_ID"):
        visible(mixed, {}, environ)
    assert visible(mixed, {}, environ | {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}) == mixed[:1]
    assert visible(mixed, {}, {"CUDA_VISIBLE_DEVICES": "0,1,2"}) == mixed
