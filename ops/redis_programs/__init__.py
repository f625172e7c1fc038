"""Runs programs that were written for Redis against a cluster, and kills its leader meanwhile.

- `catalog` lists the programs, and `libraries` installs their libraries.
- `failover` runs the programs and checks their journals. `servers` starts the cluster, or redis-server for comparison.
- `backlogs` is a command of its own, in which job queues clear large backlogs.
- `faults` is a command that counts lost, overwritten and repeated writes while gateways and leaders fail.
- `programs` contains the programs. They run in the environments of their libraries and do not import NoKV.
"""
