"""What keeps a process that runs ahead of its time, or behind it, from having any effect."""
