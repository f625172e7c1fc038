"""All messages, records and ids of NoKV. This package describes every byte that crosses a socket and every record in a
log. This package imports msgspec, but no other package of the project.

- `ids`               integer types with a meaning: Term, LogIndex, RegionId, Ts, ...
- `frame`             the 32-byte header before every body, and the kinds of messages
- `errors`            the typed errors of nodes, each with its remedy
- `fixed_texts`       the texts in errors that clients compare, and that must never change
- `kv`                requests and replies for keys and transactions
- `waiting`           requests that wait at a leader: for changes, locks and reserved keys
- `region`            a region's range, epoch, replicas and state
- `key_text`          keys as text, with `hex:` for other bytes
- `raft`              messages and entries of the Raft core, and chunks of snapshots
- `replication`       log entries, changes of regions, heartbeats of many groups, and links within a node
- `control`           the control plane: routes, timestamps, ids, safe point, heartbeats, and messages within a
  node
- `stores`            addresses, states, joining and leaving of stores
- `formats`           the data format of the cluster, which decides when new log entries may be written
- `access`            users, roles and the requests that manage them
- `placement`         scheduler operations and the load of regions; moves of replicas between the workers of a node
- `stats`             counters and gauges of processes

Rules for schemas: bodies are msgpack arrays of msgspec Structs. A field is never removed, moved or given another
meaning. A new field is added at the end with a default. So older readers ignore the field, and older writers can omit
it. Enum values and struct tags must not change after a release, because they are on disks.
"""
