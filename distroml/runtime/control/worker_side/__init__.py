"""The worker's end of the connection to its agent, and what it reports there."""
