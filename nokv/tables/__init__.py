"""Tables: typed records with a primary key and indexes, built on spaces and transactions. docs/tables.md is the manual.

Programs import the public names from `nokv`: `nokv.Table`, `nokv.AsyncTable`, `nokv.Index` and the errors.

Invariants
----------
1. A record and its index entries are written in one transaction with one ttl, so they change and expire together.
2. Every commit of a writer depends on the stored definition: through a condition, a lease or a serializable read. So
   it maintains the indexes that the table has at its commit, or it fails. This causes no conflicts between writers.
3. A ready index has exactly the entries of each record. An index that is being built has no entry without a record, and
   has the entries of all records up to the position of the build.
4. If the old version of a record has no entry yet, its writer also writes or locks the key of that entry. So a builder
   that has read the old version conflicts with the writer. The builder skips records that have their entries, so
   a record that changes all the time makes it conflict at most once. A writer that cannot decode the old version
   locks the position of the build instead.
5. An entry of a unique index has no primary key in its key. So two transactions that take the same value conflict.
6. No record is written in a version below that of the table. All versions of a record have the same entries,
   except in a replaced index, which has those of the table's version.
7. The entries of local indexes lie under the prefix of the records. So a range that spans partitions is read with a
   `Walk`, never with a plain scan.

Modules
-------
values       the encoding of primary keys and index values, which keeps their order
definition   the keys of a table, and the definition that is stored in the cluster
placement    where the records and the entries of global and local indexes lie
schema       what a program declares, and how it reads and writes records under the stored definition
declaration  the next definition, from what a program declares
compatibility
             the rules that decide which changes of a table are safe
history      the releases that a table remembers
releases     the trial of a release
rehearsal    what a release does with the stored records
inference/   what is derived from the code of a program that does not declare its changes
indexes      a declared index, the types of its keys, and the entries of a record
records/     the stored form of records: types of fields, versions, and fields that a program does not know
bounds       the ranges of keys that a lookup selects, and the check of the types of its arguments
lookups      the arguments, page tokens and records of a selection, also in an index that a migration replaces
visits       the records that a loop or a change of many records visits
changes      the plan of a write: the records and entries that it adds and removes
comparison   the comparison of indexes with records, and the search for duplicates
results      pages, progress and reports
errors       the exceptions
_async/      the calls: `table`, lookups in `selection`, `writes`, `catalog` (create, drop),
             `batches` for `builder` and `migration`, `trials` and `check`; all read ranges through `walks`
_sync/       the same for threads, generated from _async by `ops/unasync.py`
"""
