"""The transfers into and out of one pool. Read ``outgoing.py`` first.

A *push* is an outgoing transfer.
"""
