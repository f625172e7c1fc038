"""Programs that measure NoKV on this machine: against other systems, against its other versions, and in special states.

comparison   NoKV against etcd, PostgreSQL, Django's task queues and its other versions, in interleaved rounds
systems      starts and loads each of these systems
calls        the calls that the comparisons make
gateway      the Redis gateway
scaling      many workers, clients, regions and watches, and queues
watch_search what a watch costs among millions of keys
proven_size  what each task of a service and its operator costs with millions of records
storage      stored, deleted and overwritten keys
profiles     where a call spends its CPU time
published    measures and renders the results in the manual
catalog      the list of all benchmarks, also of those in other places: `./run bench --list`
"""
