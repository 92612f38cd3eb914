"""The leader's response to anomalies: recording them, avoiding faulty and slow hosts, and waiting for silent ones."""
