"""Verdicts on the errors of GPUs, and on ranks that only lost their connections."""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import numbered
from distroml.model import FailureKind
from distroml.model.jobs.evidence.causes import CAUSES, CauseCode
from distroml.model.reports import is_peer_connection_error
from distroml.runtime.accelerators.health.device_errors import (
    device_error_in,
    is_error_of_nccl,
    network_error_in,
)
from distroml.runtime.inspection.verdicts.ends.end import MAX_QUOTED_CHARACTERS, End
from distroml.runtime.inspection.verdicts.ends.errors import MAX_HEADLINE_CHARACTERS
from distroml.runtime.inspection.verdicts.ends.tracebacks import brief, quoted
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind

_AMONG_RANKS: Final = re.compile(
    r"gloo|[NR]CCL|\bDist\w+Error|TCPStore|c10d|monitoredBarrier|Socket Timeout|NET/|collective"
    r"|(send|recv) operation|by (remote )?peer \S|lost its peers|torch/distributed/",
    re.IGNORECASE,
)
"""Signs that a connection was one between ranks, and not one to a server of the script's."""
_OTHER_END: Final = re.compile(r"(?:peer|remote=|connect to) ?(\[[\w.:%]+\]:\d+|[\w.-]+[<:]\d+>?)")
_PADDING: Final = re.compile(
    r"\[\S+\.(?:cc|cpp|h):\d+\] | This is typically caused by.*", re.DOTALL
)
"""The places in torch's source and the general advice in its messages."""
_TIMEOUT: Final = re.compile(r"time(d )?out", re.IGNORECASE)


def device(end: End) -> Verdict | None:
    """Return the verdict on a GPU's error, or None."""
    cause, setting, error = end.cause, end.setting, device_error_in(end.text)
    is_known = end.clues.of_device or cause.kind is FailureKind.GPU or bool(cause.gpu_finding)
    if not (is_known or (error and cause.clues is None)):
        return None
    node = cause.gpus[0].node if cause.gpus else cause.node
    indices = [gpu.index for gpu in cause.gpus if gpu.node == node]
    gpu = f"GPU {indices[0]}" if len(indices) == 1 else "a GPU"
    evidence, has_passed = end.quotation(), cause.kind is not FailureKind.GPU
    advice = CAUSES[CauseCode.DEVICE].advice
    if cause.gpu_finding:
        evidence.insert(0, f"The probe found: {cause.gpu_finding.rstrip('.')}.")
        if has_passed:
            advice = "The GPU passed its probe, so the script may be at fault. CUDA_LAUNCH_BLOCKING=1 shows the line."
    elif indices and not has_passed:
        evidence.insert(0, f"No probe of {numbered('GPU', indices)} has finished yet.")
    if node is not None and node != cause.node:
        host = setting.host(node)
        summary = f"{gpu} of host {host} reported an error, and {end.who} failed with it"
        found = setting.verdict(VerdictKind.DEVICE, (), summary, evidence, advice)
        return replace(found, hosts=(host,))
    what = brief(error or cause.error or "", MAX_HEADLINE_CHARACTERS)
    evidence = [line for line in evidence if line != f"The error: {what}"]
    summary = f"{end.who} failed with an error of {gpu}: {what}"
    return end.verdict(VerdictKind.DEVICE, summary, evidence, advice)


def link(end: End) -> Verdict | None:
    """Return the verdict on a first error that shows only a lost peer or link, or None. It blames nobody."""
    clues, first = end.clues, end.errors[0] if end.errors else None
    text = first.text if first else end.text
    is_lost = bool(network_error_in(text)) or is_peer_connection_error(text)
    raised_in = first.frames[-1].file if first and first.frames else ""
    is_among_ranks = is_lost and _AMONG_RANKS.search(f"{text}\n{raised_in}") is not None
    # Of any other error, the coordinator doubts only those during the silence of a host.
    is_doubted = clues.is_echo and not (
        end.setting.spec.script
        and (network_error_in(end.text) or is_peer_connection_error(end.text))
    )
    if not (is_among_ranks or is_doubted or end.cause.rank is None):
        return None
    known = end.setting.nodes.keys()
    lost = {*clues.echoes, *end.ranks} & known if end.cause.rank is not None else set(known)
    who = end.setting.who(lost) if lost < known else "all ranks" if len(lost) > 1 else end.who
    what = (
        "timed out waiting for a peer" if _TIMEOUT.search(text) else "lost the connection to a peer"
    )
    if is_doubted and not is_lost and end.cause.exit_code is not None and end.setting.spec.script:
        what = "failed while a host was silent"
    message = _PADDING.sub("", text)
    reporter = end.who if end.cause.rank is not None else "a rank"
    evidence = [f"The first error, of {reporter}: {brief(message, MAX_QUOTED_CHARACTERS // 2)}"]
    evidence += quoted([frame for frame in first.frames if frame.is_own], 1) if first else []
    if other_end := _OTHER_END.search(text):
        evidence.append(f"The ends of that connection are {reporter} and {other_end[1]}.")
    if silent := known - lost:
        evidence.append(f"No error had come from {end.setting.who(silent)} by then.")
    evidence.append(
        "Both ends of a broken link report it, so the first to do so need not be at fault."
    )
    if len({*end.setting.nodes.values()}) > 1:
        advice = CAUSES[CauseCode.NETWORK].advice
    elif is_error_of_nccl(text):
        advice = "Look for Xid and NVLink errors in the host's kernel log. NCCL_DEBUG=WARN shows what NCCL has seen."
    else:
        advice = "Check that all ranks reach the same collectives in time, and that none leaves its process group early."
    return end.setting.verdict(
        VerdictKind.NETWORK,
        (),
        f"{who} {what}; the evidence does not decide which rank, host or link is at fault",
        evidence,
        advice,
    )
