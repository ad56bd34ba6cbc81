"""Attributes the prompt tokens that a request had to compute to their causes. Pure, and keeps hashes instead of text."""
