"""Keeps replaced, deleted and erased data from returning. docs/design/deletion.md explains how."""
