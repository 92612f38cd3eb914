"""A worker's part in recovery from memory: it keeps the snapshots alive, and tells a rank where its copies go."""
