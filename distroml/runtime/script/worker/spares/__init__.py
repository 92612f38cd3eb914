"""The workers that wait without a rank, and what the ranks hand over to them.

Such a worker installs the job's packages, locks its GPU, and keeps standby processes. A process cannot safely change its
rank, so one rehearses as the same local rank of each host, in turn and for up to eight hosts. It then sleeps without its
weights (``inside.state.sleep``), and is used only if its command and all its variables equal those of the real start. The
others are killed before it wakes. A plain process waits before its first use of ``RANK`` or the like, and saves the imports
in any place.

Its working directory has only the submitted code. If the setup needs a file that another rank has written, the
rehearsal fails and the plain process remains. An error ends the preparation and nothing else.
"""
