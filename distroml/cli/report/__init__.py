"""What a run tells its user: its progress and story on the terminal, its record on disk, and its page as a file."""
