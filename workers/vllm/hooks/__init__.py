"""What the core offers to features.

A feature starts with one of the ``contexts``, which has the connector's ``setup``. It then receives ``events``, and may add to
the messages of ``steps``.
"""
