"""The commands of ``kvferry sim``, and their tables and charts.

Read ``compare.py`` first.
"""
