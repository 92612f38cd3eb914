"""The dashboard with a recording in place of a cluster: its files, writing them, and serving them.

``python -m tests.dashboard.recorder`` makes the recording, and ``dashboard/src/demo`` answers the pages from it.
"""
