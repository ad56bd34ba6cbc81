"""What every pool has: its memory, its attached worker and its state in the cluster. Read ``base.py`` first."""
