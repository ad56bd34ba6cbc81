"""The backend for SGLang. Read ``request`` first.

Both instances get the request at once. They find each other through the prefill instance's *bootstrap server*, under a random
number that SGLang calls a *room*. ``bodies`` builds the two requests, and ``prefill_output`` merges what only the prefill
instance computes. A request with ``n`` above 1 runs as one request for each *sample* (``samples``, ``fanout``).
"""
