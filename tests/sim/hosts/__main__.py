"""`python -m tests.sim.hosts HOSTS`: print what each phase of a run costs the busiest host of each kind."""

from __future__ import annotations

import sys

from tests.sim.hosts.phases import costs

costs(int(sys.argv[1]))
