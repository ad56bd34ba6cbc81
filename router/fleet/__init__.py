"""What the router knows about the instances: the ``registry``, its probes, and whose fault a failure is."""
