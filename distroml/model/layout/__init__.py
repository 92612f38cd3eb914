"""Who holds which piece of a run's state, at which version, how much memory that takes, and what a loss would cost.

Pure: the coordinator and the ranks draw the same conclusions.
"""
