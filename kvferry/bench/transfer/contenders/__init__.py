"""Adapters that give each transfer library the interface defined in ``base``.

Read ``base.py`` first.
"""
