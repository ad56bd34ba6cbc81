"""Implementations of the ``kvferry.transfer.transport`` interface, one module per path."""
