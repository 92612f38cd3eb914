"""What a job did when, and where its time went."""
