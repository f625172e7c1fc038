"""Tables: typed records with a primary key and indexes, built on spaces and transactions. docs/tables.md is the manual.

Programs import the public names from `nokv`: `nokv.Table`, `nokv.AsyncTable`, `nokv.Index` and the errors.

Invariants
----------
1. A record and its index entries are written in one transaction with one ttl, so they change and expire together.
2. A writer commits only if the stored definition is still the one that it has used. The writer ensures this with a
   condition on its commit, a serializable read of the definition, or a lease during which the definition cannot change
   (_async/definitions.py). So a write maintains exactly the indexes that the table has at its commit. Writers only read
   the definition, so they do not conflict on its key.
3. A ready index has exactly the entries of each record. An index that is being built has no entry without a record, and
   has the entries of all records up to the position of the build.
4. A writer may change a record that the builder of an index has not reached. The writer then writes or locks the key of
   the entry that the old record would get (`Plan.changes`). So a builder that tries to add this outdated entry
   conflicts with the writer. The builder skips records that have their entries, so a record that changes all the time
   makes the builder conflict at most once. A writer that cannot decode the old record cannot compute the key of the old
   entry. It locks the key that stores the build's position instead, which each batch of the builder writes.
5. An entry of a unique index has no primary key in its key. So two transactions that give different records the same
   value write the same key, and conflict.
6. No record is written in a version below the table's version. Converting a record to another version does not change
   its entries. The exception is an index that the program replaces (`Schema.replaced`): its entries are always computed
   from the record in the table's version.
7. The entries of local indexes lie under the prefix of the records. So a range that spans partitions is read with a
   `Walk`, because a plain scan would return both records and entries.

How a unique index is enforced
------------------------------
Nodes know nothing about indexes. All records with the same unique value need the same key for their entry, and the
value of that entry names the record that holds it (`Indexer.entries`). A value that is or contains None is exempt: its
key includes the primary key.

- Against a committed record: a write reads the entry, and `Plan.changes` raises UniqueError if it names another record.
  A write on a client may skip the read and commit on the condition that the entry is absent. If the condition fails,
  the next attempt reads the entry (_async/writes.py).
- Against a concurrent write: both write the same key, so only one commits. The other write is retried, and then finds
  the entry.
- Within one write: `Plan.changes` releases the old entries first, and checks each new entry against the earlier ones.
  `write_in_parts` postpones an entry that another record still holds, and checks it again after the last part.
- Among records that are older than the index: `changes.missing_entries` raises UniqueError during the build.

Terms
-----
definition   the stored description of a table: its key, its indexes and its version
annex        further stored facts, which older clients may ignore: the types of indexed fields, and dropped indexes
release      one version of a user's program. The stored *history* lists the releases that have called `create`
pending      a migration, until `migrate` has converted all records
doubtful     an index whose values depend on code or defaults, so that this program may compute other entries
searched     an index whose entries a pending migration may change, so that lookups compute them from the records
trial        the check whether a release may use the table. `create`, `plan` and `migrate` run it
suspect      an entry that a trial could not verify without the migrations, so that writers and lookups check it
document     a record that was decoded without its record type, usually a dict
partition    the records whose primary keys have the same first field, with their entries in local indexes

Modules
-------
The stored format:
    values       the encoding of primary keys and index values, which keeps their order
    placement    where the records and the entries of global and local indexes lie
    definition   the keys of a table, its definition and its annex
    history      the releases that a table remembers
    records/     the stored form of records: codec, versions, kinds, and fields that a program does not know
The program:
    schema       what a program declares, and how that relates to a stored definition
    indexes      a declared index, the order of its keys, and the entries of a record
    indexers     how a program computes the entries of the stored indexes
    cache        what a `Table` object remembers of the definition
    releases/    whether a release may use a table
    inference/   whether the code of a program has changed, and which fields it may change
The rules of calls, without I/O:
    changes      the plan of a write: the records and entries that it adds and removes
    bounds       the ranges of keys that a lookup selects, and the check of the types of its arguments
    any_of       the branches of a lookup with several values, and their common order
    lookups      page tokens, filters, and the entries of a searched index
    visits       loops and updates that write the records which they visit
    jobs         the position of an `update` or `delete` of a selection
    comparison   the comparison of indexes with records, and the search for duplicates
    results, errors
The calls, in `_async`, from which `ops/unasync.py` generates `_sync`:
    table, selection     the public methods
    definitions          when a call reads the definition
    writes, entries      writes and lookups. They read ranges through `walks`, and check `samples`
    merges               lookups with `AnyOf`
    batches              the one loop for long work: `builder`, `migration`, `selection_jobs`, and the drops
    catalog, trials      `create`, `plan` and the drops
    check                `check`
    corrections, imports `nokv table put` and `nokv table import`
"""
