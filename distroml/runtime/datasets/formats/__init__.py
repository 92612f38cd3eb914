"""Files as people have them, cut into chunks of whole samples and decoded again."""
