"""Pipeline parallelism: stages, their schedules, and the messages between them."""
