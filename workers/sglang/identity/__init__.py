"""Identifies and updates the weights of an SGLang instance.

Start with ``weights``, which derives a scheduler's fingerprint and follows its weight version. Weights are *unidentified* while
that version does not describe them, and their KV is then not shared. ``weight_status`` reports that to the API server.
``weight_fetcher`` loads weights that a trainer has published with the Python client.
"""
