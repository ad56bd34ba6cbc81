"""Link monitoring: the latency and bandwidth matrix, anomaly detection, and steering. See docs/operate/links.md.

Read the modules in this order:

1. ``tracker`` orders the probes: each sidecar's four successors on a hash ring, which all routers compute alike.
2. ``traffic`` screens KV transfers. A rate counts only time with data in flight, is multiplied by the number of transfers that
   shared its ends, and is compared with the sender's median for that size.
3. ``series`` keeps the median of a link's last 15 good probes. The threshold on a noisy link is three standard deviations,
   estimated from the median absolute deviation. ``comparison`` allows for other traffic and for starved hosts, and counts
   flapping as 10% of the bandwidth and loss as 20% at most. On a busy RDMA port, ``busy_ports`` predicts from KV transfers.
4. ``polish`` splits the logarithms of the ratios into sender effects, receiver effects and residuals. ``incidents`` names the
   culprits, and opens none for a link whose ACKs pass through a faulty port. ``steering`` acts on them.

A rail that has never reached a peer counts as isolated, unless the peer has an unreached port of the same name.
"""
