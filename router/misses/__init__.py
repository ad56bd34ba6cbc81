"""Attributes the prompt tokens that a request had to compute to their causes. Pure, and keeps hashes instead of text.

Read ``causes`` first, and then ``attribution``, which divides a request's tokens among them. ``prompts`` hashes the parts of a
request, and ``memory`` compares them with those of recent requests.
"""
