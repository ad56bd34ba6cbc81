"""``kvferry doctor --gpu`` on two hosts: hands KV over on each device path, verifies it and recommends a setting.

``check`` keeps the hosts in step. ``ranks`` starts one process per GPU, so that a path that hangs or crashes cannot end the
doctor, and ``rank`` is that process. ``verdict`` turns the outcomes into rows.

Read ``check.py`` first.
"""
