"""The fine-tuning tasks, each of which defines how samples are batched and how the loss is computed."""
