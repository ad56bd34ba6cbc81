"""Adapters to serving stacks that route the traffic themselves.

``dynamo`` and ``ray_serve`` make those stacks accept the vLLM connector, and ``verl`` moves a trainer's weights to its rollout
workers. The modules are independent, so read only that of your stack.
"""
