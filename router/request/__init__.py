"""The life of one request. Read ``lifecycle``, its state machine, first, and then ``driver``, which executes the commands.

A *run* is a request in flight. It makes one or more *attempts*, each on one pair of instances. An attempt has *steps*: choosing
the pair, preparing to resume, prefill and decode. A *retry* starts over, and a *failover* continues a stream whose instance has
failed. A *move* takes a request from a working *source* to a *target*. Meanwhile the source's attempt is *held*: it keeps
running, but the client gets none of its output. If the move fails, the request *stays* on the source.

``run`` is the handle that other packages use, and ``record`` holds a request's state. The driver leaves the choice of instances
to ``placement``, each step to ``step_runner``, and moves to ``moving``. ``timeout`` and ``stalls`` decide when to stop waiting.
``factory`` builds these parts, and ``backend`` is the interface through which they call an engine.

``diagnosis``, ``request_failures``, ``outcomes`` and ``evidence`` handle failures. ``feedback`` reports progress to the
scheduler, and ``timeline`` and ``ttft`` record it for the dashboard.

``suspicion``, ``visits``, ``crashes`` and ``abandonment`` stop a request that ends the engines on which it runs.
"""
