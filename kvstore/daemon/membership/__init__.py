"""Joining and leaving the cluster: announcements, inventory reports and drain.

An *announcement* renews a pool's entry in the directory, and an *inventory report* tells the directory which blocks the pool
stores. A *drain* finishes the work in flight and moves cached blocks to a peer. Read ``announcer.py`` first.
"""
