"""Decides whether a release of a program may use a table. `_async/trials.py` runs these steps in this order:

release        the release beside the stored table: its new indexes, and what `create` must read
dry_run        tries the release on each stored record
old_values     finds a record to which the release gives another value
trial          judges the findings, and adds the release to the history

declaration    the next definition, from what a program declares
validators     refuses an edit of the validators of an indexed field
compatibility  the rules that decide whether two record types can run side by side

A trial has three kinds of findings, and only obstacles have a `Severity`. `plan` reports all findings. `Trial.admit`
decides what `create` does with them; *strict* means `require_compatible=True`.

| finding           | meaning                                                          | create | strict create |
|-------------------|------------------------------------------------------------------|--------|---------------|
| refusal           | A record would get another value, a lookup would miss it, or a   | raises | raises        |
|                   | unique index would have duplicates.                              |        |               |
| failure           | The release cannot read, convert or index one stored record.     | warns  | raises        |
| obstacle, STOPS   | The release cannot run beside another one, or before `migrate`.  | warns  | raises        |
| obstacle, WARNING | A limit or tag changes, or the other release is not the latest.  | warns  | warns         |
| obstacle, RISK    | Only some records or writes are affected, or the other release   | passes | passes        |
|                   | has probably ended.                                              |        |               |

`create` considers obstacles only for a new release. `migrate` ignores them (`Trial.admit_migration`).
"""
