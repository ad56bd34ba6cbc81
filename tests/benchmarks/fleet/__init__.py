"""The cost of a large fleet to one router and to Redis.

Half of the instances serve their whole metrics page, as vLLM does with several API servers. A stall is the event loop's CPU
time between two ticks of a 1 ms timer. A stream's memory is the growth of the resident size.

Read ``command.py`` first.
"""
