"""The life of one request: its state machine in ``lifecycle``, which ``dispatch`` drives, and what it reports."""
