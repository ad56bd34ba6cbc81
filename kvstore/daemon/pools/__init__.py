"""A pool's memory, blocks and grants."""
