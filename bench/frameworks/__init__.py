"""Recovery in place for an unmodified script of Hugging Face's Trainer: how fast it is back, and what a calm step pays for that."""
