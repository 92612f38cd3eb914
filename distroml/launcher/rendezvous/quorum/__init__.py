"""Keeping a run's quorum and regaining it: who votes, how survivors find each other, and when they may go on."""
