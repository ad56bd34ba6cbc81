"""The checks of ``kvferry doctor``. Each reports its result as a ``row.Row``.

``memory``, ``network``, ``rdma`` and ``software`` check the local host. ``pair`` checks the network between two hosts, using
``peer_protocol`` to coordinate with the doctor on the other host. With ``--gpu``, ``gpu`` checks the local GPUs, and
``device_paths`` the hand-offs between those of two hosts.

Read ``row.py`` first.
"""
