"""The benchmark of agent turns: a few new tokens after a long cached conversation.

Read ``command.py`` first.
"""
