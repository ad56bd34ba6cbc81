"""The router benchmark: prefix hit ratio, CPU cost and scaling, over mock vLLM engines.

The CPU time per token is the difference between long streams and streams of one token. It includes kvferry's records for
failover. The cost of gRPC or Redis in the large fleet is not counted.

Read ``command.py`` first.
"""
