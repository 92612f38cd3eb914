"""A reward function for ``trl grpo``."""


def brevity(completions, **_):
    return [-float(len(text)) for text in completions]
