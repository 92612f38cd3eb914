"""PySyncObj, adapted and hardened: elections, replication and membership changes."""
