"""The workers that wait without a rank, and what the ranks hand over to them."""
