"""Synthetic metric and log records for the parts ``history`` and ``restart``."""

from __future__ import annotations

import time

from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import Kind, StreamKey, encode_log, encode_metric


def job_id(number: int) -> str:
    return f"job-{number:016x}"


def key_of(number: int, kind: Kind) -> StreamKey:
    return StreamKey(job_id(number), f"run-{number:016x}", 1, 0, kind)


def metrics(first: int, end: int) -> list[bytes]:
    values = {"loss": 0.5, "accuracy": 0.9, "lr": 0.001, "throughput": 1234.5, "data_wait": 0.01}
    return [encode_metric(MetricRecord(n + 1, 0, time.time(), values)) for n in range(first, end)]


def log_lines(first: int, end: int) -> list[bytes]:
    line = "step {}: loss 0.5, accuracy 0.9, 1234.5 samples per second"
    return [encode_log(time.time(), line.format(number)) for number in range(first, end)]
