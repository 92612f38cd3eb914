"""The measured programs. Those that are submitted import nothing of the benchmark, and all write the same stamps."""
