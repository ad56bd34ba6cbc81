"""``python -m tests.benchmarks audit``: how reliably the KV audit tells planted faults from rounding, and what it costs.

Each prompt is computed in four ways, so its 12 healthy comparisons are not independent. ``random-hybrid`` is a narrow Qwen3.5
with 64 layers and random weights. A token that is applied twice can be missed if the prompt already ends in a run of that
token, because the state hardly changes.

Read ``command.py`` first.
"""
