"""Making the index of a dataset: a plan of its files, scans of them on any hosts, and their merge."""
