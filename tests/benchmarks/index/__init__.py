"""The benchmark of the store's index: what a sidecar spends on a prompt at each tensor-parallel size.

Read ``command.py`` first.
"""
