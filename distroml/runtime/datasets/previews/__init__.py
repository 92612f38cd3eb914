"""Some samples of a dataset for people to look at, decoded in a process of their own."""
