"""The SGLang benchmark.

Read ``command.py`` first.
"""
