"""``python -m tests.benchmarks weights``: weight distribution through the Python client and torch.distributed.

Read ``command.py`` first.
"""
