"""Joining and leaving the cluster: announcements, inventory reports and drain."""
