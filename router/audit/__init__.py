"""The router's half of the KV audit: it has instances sketch a prompt as it was served and as recomputed, and compares them.

Read ``auditor`` first. ``recompute`` has instances compute the prompt again, ``rule`` judges the differences, and ``sampling``
audits real requests continuously. :mod:`kvferry.workers.audit` defines the terms.
"""
