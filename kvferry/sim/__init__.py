"""``kvferry sim``: a discrete-event simulator of a disaggregated cluster, which runs the production placement policies.

A *policy* chooses the instances for a request, and a *scenario* is a set of conditions under which policies are compared. Read
``router.py`` first.
"""
