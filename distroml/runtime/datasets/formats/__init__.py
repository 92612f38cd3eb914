"""File formats: splitting users' files into chunks of whole samples, and decoding those chunks."""
