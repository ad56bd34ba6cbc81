"""The cost of mTLS, HTTPS and API keys.

Read ``command.py`` first.
"""
