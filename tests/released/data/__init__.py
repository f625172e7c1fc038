"""Data that releases have written, and the program that checks it. Each data set is a directory such as `0.7-format-7`:

- `files.tar.xz` has the data directory of a killed node, a backup and its increment.
- `expected.jsonl` has one probe in each line: a read, with the result that the release itself got from these files.

`sample` writes a data set, and `probes` reads it. Both also run with the package of an old release, so they use only
what that release has. Never edit or rewrite a data set: if a probe fails, the current code misreads stored data.
"""
