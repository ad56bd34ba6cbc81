"""The prefix reuse benchmark.

``peer`` measures the reference engine. For vLLM, ``workload`` draws agent sessions, ``setups`` defines each store's processes,
``replay`` sends the sessions to them, ``results`` summarizes the responses, and ``report`` prints and plots the summaries.

Read ``command.py`` first.
"""
