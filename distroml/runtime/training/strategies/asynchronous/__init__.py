"""Training in which ranks do not wait for each other in each step: local steps, and parameter servers."""
