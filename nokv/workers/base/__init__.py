"""What all parts of a worker use. These modules know nothing about replicas.

effects          the messages and replies that a pass returns to the loop
pending_request  the record of a request that has no reply yet
checkpoint       the phases of a checkpoint
jobs             when background work takes part in a pass
pacing           how background work yields to requests
change_tracker   which replicas a background job must look at
disk_reserve     the disk space that a follower keeps free
disk_quota       how long a disk counts as full after its quota has refused a write
meter            the counters and histograms of the process
"""
