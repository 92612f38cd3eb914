"""Who holds which piece of a run's state, at which version. Pure: the coordinator and the ranks draw the same conclusions."""
