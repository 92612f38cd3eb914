"""The record that outlives a run: its format, where it lies, and how several of them form one story."""
