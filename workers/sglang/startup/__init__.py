"""The functions that start the features: in every ``process``, in an API ``server``, and in a ``scheduler``.

Each imports its feature's modules itself, because those import names of SGLang that are checked only if the feature is on.
"""
