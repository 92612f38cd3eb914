"""Prometheus metrics of GPUs.

Temperature, power and the like are left to DCGM's exporter, whose ``UUID`` label matches the ``gpu`` label here.
"""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.http.metrics.jobs import JOB_LABELS, job_labels
from distroml.http.services import Services
from distroml.http.views.gpus import GpuList, gpu_list
from distroml.model import GONE

_GPU_LABELS = ("node", "gpu", "index")


def gpu_metrics(services: Services) -> Iterator[Metric]:
    """Yield metrics for the GPUs of nodes that are not ``GONE``.

    The job labels are empty if a GPU is free or the caller may not see its job.
    """
    state = services.state()
    inventory = gpu_list(state, services.observed())
    info, health, drained, in_use, total, used, utilization, errors = (
        GaugeMetricFamily(f"distroml_gpu_{name}", help_, labels=(*_GPU_LABELS, *more))
        for name, help_, more in (
            ("info", "The model of a GPU.", ("model",)),
            ("state", "1 for the GPU's current state.", ("state",)),
            ("drained", "1 if an operator has drained the GPU.", ()),
            ("in_use", "1 if a rank uses the GPU.", ()),
            ("memory_total_bytes", "Total GPU memory.", ()),
            ("memory_used_bytes", "GPU memory in use by any process.", (*JOB_LABELS, "rank")),
            ("utilization_ratio", "Fraction of time spent running kernels.", (*JOB_LABELS, "rank")),
            ("uncorrectable_ecc_errors", "Uncorrectable ECC errors since the last GPU reset.", ()),
        )
    )
    for gpu in inventory.gpus:
        if state.nodes[gpu.node].status in GONE:
            continue
        gpu_labels = (gpu.node, gpu.uuid, str(gpu.index))
        job = state.jobs.get(gpu.job_id or "")
        rank_labels = (*job_labels(job), str(gpu.rank)) if job else ("",) * (len(JOB_LABELS) + 1)
        info.add_metric((*gpu_labels, gpu.model), 1.0)
        health.add_metric((*gpu_labels, gpu.state.value), 1.0)
        drained.add_metric(gpu_labels, float(gpu.drained))
        in_use.add_metric(gpu_labels, float(gpu.in_use))
        if gpu.memory_bytes is not None:
            total.add_metric(gpu_labels, gpu.memory_bytes)
        if gpu.memory_used_bytes is not None:
            used.add_metric((*gpu_labels, *rank_labels), gpu.memory_used_bytes)
        if gpu.utilization_percent is not None:
            utilization.add_metric((*gpu_labels, *rank_labels), gpu.utilization_percent / 100)
        if gpu.ecc_errors is not None:
            errors.add_metric(gpu_labels, gpu.ecc_errors)
    yield from (
        info,
        health,
        drained,
        in_use,
        total,
        used,
        utilization,
        errors,
        _failing(inventory),
    )


def _failing(inventory: GpuList) -> Metric:
    gauge = GaugeMetricFamily(
        "distroml_node_gpu_query_failing",
        "1 if the node's GPU driver does not respond.",
        labels=("node",),
    )
    with_gpus = {gpu.node for gpu in inventory.gpus}
    for node in inventory.nodes:
        if node.name in with_gpus and node.status not in GONE:
            gauge.add_metric((node.name,), float(bool(node.problem)))
    return gauge
