"""What the machine, or the container, allows a node: processors, memory, open files, and children
to reap."""
