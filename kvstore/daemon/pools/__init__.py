"""The sidecar's pools of KV blocks. Read ``base.py`` first.

``base`` is a pool that only transfers blocks. ``cache`` adds allocation, caching and the tiers below memory, such as disk.
``memory`` registers a pool's memory for transfers. ``identity`` says what each of a sidecar's pools is for.

A *grant* lets one peer write given blocks for a limited time. ``store`` and ``ledger`` track the blocks and grants in host
memory, and ``device_grants`` tracks the grants in GPU memory.

A *generation* is a pool's contents for one KV layout and model fingerprint. Blocks are in *quarantine*, and cannot be reused,
while a peer or a departed worker may still access them. A *member* is one of the engines that share a pool as their KV store.
"""
