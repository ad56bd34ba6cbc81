"""The router benchmark: prefix hit ratio, CPU cost and scaling, over mock vLLM engines.

Read ``command.py`` first.
"""
