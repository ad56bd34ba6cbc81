"""The constants of ``<infiniband/verbs.h>`` that kvferry passes to its binding.

Their values are fixed by the libibverbs ABI. They are not imported from pyverbs, where the module that holds them and their
scoping vary with the pyverbs release and the Cython version that built it.
"""

IBV_ACCESS_LOCAL_WRITE = 1 << 0
IBV_ACCESS_REMOTE_WRITE = 1 << 1
IBV_ACCESS_REMOTE_READ = 1 << 2
IBV_ACCESS_MW_BIND = 1 << 4
IBV_ACCESS_RELAXED_ORDERING = 1 << 20

IBV_MW_TYPE_2 = 2
IBV_DEVICE_MEM_WINDOW_TYPE_2A = 1 << 23
IBV_DEVICE_MEM_WINDOW_TYPE_2B = 1 << 24
IBV_QPT_RC = 2
IBV_QPS_INIT = 1
IBV_SEND_SIGNALED = 1 << 1

IBV_WR_RDMA_WRITE = 0
IBV_WR_RDMA_WRITE_WITH_IMM = 1
IBV_WR_RDMA_READ = 4
IBV_WR_LOCAL_INV = 7
IBV_WR_BIND_MW = 8
