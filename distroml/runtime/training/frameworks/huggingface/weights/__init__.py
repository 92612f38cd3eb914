"""Fetching and quantizing a pretrained model, and storing its tokenizer and configuration files."""
