"""Adapters to serving stacks that carry the traffic themselves. Each module is named after its stack and imports no other."""
