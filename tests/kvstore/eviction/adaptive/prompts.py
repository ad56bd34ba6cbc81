"""Turns a string into a chain of keys, with one block for each character."""


def make_keys(prompt):
    return [prompt[: place + 1].encode().ljust(16) for place in range(len(prompt))]
