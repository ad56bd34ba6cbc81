"""What the scheduler, the ranks and other engines exchange. These modules import nothing else of the adapter but ``topology``.

``params`` reads and writes ``kv_transfer_params``. ``block_events`` reports stored blocks, and the others belong to the folder of
the same name.
"""
