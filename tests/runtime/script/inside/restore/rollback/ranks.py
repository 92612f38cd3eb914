"""Runs the ranks of memory snapshots as threads of the test, over real sockets and a worker's store."""

import socket
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager

import torch

from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.script.worker.processes.store.server import BACKLOG, StoreServer

PATIENCE_S = 600


def rank_infos(nodes, domains=None, store="", generation=1):
    """Each rank's buddy is the rank in the same place of the next failure domain."""
    domains, teams = domains or nodes, {}
    for rank, domain in enumerate(domains):
        teams.setdefault(domain, []).append(rank)
    ring, buddies = [*teams.values()], {}
    for team, following in zip(ring, [*ring[1:], ring[0]], strict=True):
        buddies |= {rank: following[at % len(following)] for at, rank in enumerate(team)}
    fields = {
        "nodes": tuple(nodes),
        "domains": tuple(domains),
        "buddies": tuple(buddies[rank] for rank in range(len(nodes))),
    }
    return [
        RankInfo(generation=generation, rank=rank, host="127.0.0.1", store=store, **fields)
        for rank in range(len(nodes))
    ]


@contextmanager
def store():
    server = StoreServer(socket.create_server(("127.0.0.1", 0), backlog=BACKLOG))
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        server.close()


def on_each(work, *arguments):
    """Call ``work`` with each rank's arguments at the same time, and return the results."""
    pool = ThreadPoolExecutor(len(arguments[0]))
    try:
        calls = [pool.submit(work, *given) for given in zip(*arguments, strict=True)]
        for call in as_completed(calls, PATIENCE_S):
            call.result()  # the others may wait for a rank that has failed
        return [call.result() for call in calls]
    finally:
        pool.shutdown(wait=False)


def blobs_of(state):
    """Return a copy of a rank's state by digest, with its manifest under ``b"outline"``."""
    captured = state.capture()
    digests = digests_of(captured.tensors)
    outline = torch.frombuffer(captured.outline(digests), dtype=torch.uint8)
    blobs = {b"outline": outline} | dict(zip(digests, captured.tensors, strict=True))
    return {key: one.detach().clone().reshape(-1).view(torch.uint8) for key, one in blobs.items()}
