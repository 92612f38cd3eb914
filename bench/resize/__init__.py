"""The time that a run takes to go on with fewer or more hosts."""
