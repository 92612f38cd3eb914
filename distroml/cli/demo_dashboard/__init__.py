"""The demo dashboard, which plays back a recording instead of connecting to a cluster.

``python -m tests.dashboard.recorder`` creates the recording, and ``dashboard/src/demo`` serves the pages' requests from
it.
"""
