"""Loads and unloads a LoRA adapter on all instances of its model, for vLLM and SGLang alike.

``routes`` serves an operator's call, and records the result as an *order*. ``keeper`` applies the orders to instances that start,
restart or have failed. ``plan`` has the decisions of both, and ``calls`` their requests to the instances.
"""
