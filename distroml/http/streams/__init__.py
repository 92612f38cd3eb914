"""Following a job: its messages in order, a reader's place among them, and how they are sent."""
