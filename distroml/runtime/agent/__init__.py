"""The node agent, which starts, monitors and stops this node's worker processes.

``supervisor`` reconciles the local workers with the replicated state. Cluster-wide decisions belong in ``coordinator``,
and code that runs inside a worker process belongs in ``worker``.

The agent never imports torch. A node whose torch is missing or broken still runs scripts, and jobs that bring their own
Python.

A restarted agent adopts the forkserver and its workers. Only one process can lock the data directory, so the agent that
connected last is always the right one. The node registers with the incarnation since which its workers have been
running, so their ranks stay valid. If the isolation settings have changed, the agent ends the workers instead.

With ``--project-users``, all projects share one forkserver, which runs as root. Workers inherit its memory, so it must
hold nothing private. It starts without the node's environment, and each worker's configuration arrives in an in-memory
file that the forkserver does not read. The kernel identifies each process that connects to the agent's socket, and the
agent disconnects a worker whose message refers to anything outside its job.
"""
