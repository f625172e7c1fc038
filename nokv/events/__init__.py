"""Declares everything that a node logs. Each event has a stable name and separate fields, so that programs can filter
the log, and docs/reference/events.md is generated from these declarations.

    a core --Journal.add--> the loop --EventWriter--+
                                                    +--> stderr --> the supervisor --> the node's log
    code that does its own I/O ------log_event------+
                                                    +--> the status file --> nokv.status.events --> the status page

The mechanism:
    journal          the type of an event, and the list in which a core returns events
    attempts         logs a change that is tried again and again without repeating its lines
    writer           writes events, and combines those of many regions

The events, by subject:
    leadership       elections, transfers of a leadership, and the decisions of Raft
    cluster          other nodes, connections, and the problems that `status` reports
    regions          splits, merges, changes of members, snapshots, moves, and the operations of the schedulers
    disks            full and slow disks
    maintenance      scrubs, repairs and compactions
    administration   settings, users and the data format
    processes        starts, stops and failures of a node's processes
    routing          the ports of the routers, and refused clients
    serving          slow requests, the status page and the Redis gateway

- A released name, field or message stays.
- An event is a change of state. An idle node and an ordinary request have none.
- No event contains a secret or a stored value. Keys are passed through `nokv.proto.region.printable`.
- The usual fields are `region`, `node`, `worker`, `term`, `cause`, `duration_ms` and `bytes`.
"""
