"""``kvferry bench collective``: torch.distributed collectives, alone and next to KV traffic.

Read ``command.py`` first.
"""
