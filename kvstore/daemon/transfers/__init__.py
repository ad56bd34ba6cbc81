"""The transfers into and out of one pool. Read ``outgoing.py`` first.

A *push* is an outgoing transfer. The *doorbell* is a shared ring buffer in which a worker reports the written pages of a push.
"""
