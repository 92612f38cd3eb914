"""Verdicts on the errors of GPUs and links."""

from distroml.model import FailureKind
from distroml.model.jobs.incidents import SuspectedGpu
from tests.runtime.inspection.verdicts.ends.incidents import DURING, LOST_PEER, raised, verdict

ECC = raised("RuntimeError: CUDA error: uncorrectable ECC error encountered")
LOST = {"is_echo": True, "of_network": True}


def on_gpu(node="b", kind=FailureKind.GPU, finding=""):
    gpus = (SuspectedGpu(node=node, uuid="GPU-1", index=3),)
    return {"kind": kind, "gpus": gpus, "gpu_finding": finding}


def test_a_devices_error_names_the_gpu_and_what_its_probe_found():
    found = verdict(1, ECC, cause=on_gpu(finding="it computes wrong sums"))
    assert found.summary.startswith("rank 1 on host b failed with an error of GPU 3: RuntimeError")
    assert found.evidence[0] == "The probe found: it computes wrong sums."
    passed = verdict(1, ECC, cause=on_gpu(kind=FailureKind.ERROR, finding="it is healthy"))
    assert "the script may be at fault" in passed.advice


def test_the_gpu_of_another_host_is_not_blamed_on_the_rank_that_failed_first():
    found = verdict(1, raised("ValueError: x"), cause=on_gpu("c"))
    assert (found.ranks, found.hosts) == ((), ("c",))


def test_lost_connections_blame_nobody_and_name_their_ends():
    found = verdict(1, raised(LOST_PEER), clues=LOST | {"echoes": (0, 1, 2)})
    assert (found.kind, found.ranks, found.hosts, found.echoes) == ("network", (), (), ())
    assert found.summary.startswith(
        "all ranks lost the connection to a peer; the evidence does not"
    )
    assert "The ends of that connection are rank 1 on host b and [10.0.0.7]:4242." in found.evidence
    found = verdict(1, raised(LOST_PEER), clues=LOST | {"echoes": (0, 1)})
    assert "No error had come from rank 2 on host c by then." in found.evidence


def test_an_interruption_without_an_ended_process_is_a_links_error():
    cause = {
        "kind": FailureKind.ERROR,
        "rank": None,
        "node": None,
        "error": "lost its peers: reset",
    }
    assert verdict(None, clues=LOST, cause=cause).summary.startswith(
        "all ranks lost the connection"
    )


def test_a_ranks_own_error_is_not_taken_for_a_link_between_ranks():
    server = raised("ConnectionResetError: [Errno 104] Connection reset by peer")
    assert verdict(1, server, clues=LOST).ranks == (1,)
    cleanup = raised("KeyError: 'x'") + DURING + raised(LOST_PEER)
    assert "raised KeyError" in verdict(1, cleanup, clues=LOST).summary


def test_an_error_during_the_silence_of_a_host_blames_nobody():
    found = verdict(1, raised("ValueError: x"), clues=LOST)
    assert found.ranks == ()
    assert "failed while a host was silent" in found.summary
