"""The workers that wait without a rank, and what the ranks hand over to them.

Such a worker installs the job's packages, locks its GPU, and keeps two standby processes. One rehearses as a particular
rank, and is used only if its command and all its variables equal those of the real start. The other waits before its
first use of ``RANK`` or the like, and saves only the imports. A process cannot safely change its rank, so a wrong guess
is killed. With one spare host among N others, the guess is right for one host in N.

Its working directory has only the submitted code. If the setup needs a file that another rank has written, the
rehearsal fails and the plain process remains. An error ends the preparation and nothing else.
"""
