"""Keeps replaced, deleted and erased data from returning. docs/design/deletion.md explains how.

A *stamp* is a timestamp on the fleet's shared clock. A *change* records a put or delete of one value, and a *floor* records an
erase or ``remove_all`` of a whole scope. Data that is older than a change or floor that covers it is *dead*. A value's *head* is
its first block, which carries its stamp. Read ``gate.py`` first, and then ``state.py``.
"""
