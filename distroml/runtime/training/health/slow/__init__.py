"""Straggler detection: finds ranks that keep the others waiting, and whether the host or the data is the cause."""
