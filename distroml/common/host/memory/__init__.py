"""The memory of a process: its size, huge pages and page faults."""
