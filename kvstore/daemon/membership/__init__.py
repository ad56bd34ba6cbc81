"""Joining and leaving the cluster: announcements and inventory reports.

An *announcement* renews a pool's entry in the directory, and an *inventory report* tells the directory which blocks the pool
stores. Read ``announcer.py`` first.
"""
