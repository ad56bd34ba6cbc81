"""The end-to-end serving benchmark on vLLM.

Read ``command.py`` first.
"""
