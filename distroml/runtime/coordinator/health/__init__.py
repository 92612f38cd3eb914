"""The leader's response to anomalies: recording them, and avoiding faulty and slow hosts."""
