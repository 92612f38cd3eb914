"""The state of an elastic script between two steps, in memory and in a file."""
