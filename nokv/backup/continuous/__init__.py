"""Continuous backups consist of ordinary backups, called *bases*, and a log of all later commits. The state at a
timestamp T is the newest base at or below T, overlaid with the commits up to T.

The *follower* is the process `backup --follow`, which writes the log; it has nothing to do with Raft followers. The
*pruner* is `backup --prune`. A *span* is a period without gaps in which every moment can be restored, and its
*position* is the timestamp up to which its log is complete. The directory has these entries::

    backup.json                 format 3, which older versions refuse. If an ordinary backup was continued, its parts
                                stay listed here, and it is the first base of the first span
    follow.lock  prune.lock  read.lock
    pruned-00001-<timestamp>    hides the older bases of this span: in an object store, or the ordinary backup
    span-00001/                 a time without a gap, in one history of the cluster (archive.py)
        span.json               the position up to which the log is complete, and where the log ends
        cluster.json            with access.json: the last known setup of the cluster (nokv.backup.setup)
        base-<timestamp>/       an ordinary, complete backup
        base.new/               the base that the follower is writing
        log-<timestamp>.nkl     commits above the timestamp, in commit order (log.py)

Invariants
- span.json is replaced only after the log is synced, and readers use the log only as far as span.json says. So a
  half-written end of the log is never read, and a truncated log is noticed. While the cluster is idle, the position
  advances in span.json, and the log does not grow.
- The position is a timestamp at which all regions were read (nokv.client.watching). All changes of a transaction have
  one commit timestamp, so each restorable state has whole transactions.
- The log of a span reaches back to its oldest base. To preserve this, pruning adds a new base, then removes the older
  bases, and only then removes their log files (*segments*).
- If commits cannot be read any more, or the history of the cluster has changed, a new span begins. Timestamps between
  two spans are refused.

Modules
    archive    the directory: spans, bases, and how programs share them
    locks      locks and owners in a file system
    log        the format of segments
    appenders  writes segments
    status     `backup --status` and `--verify`
    follow     `backup --follow`
    metrics    the follower's lag and counters
    replay     the state at a timestamp, as a chain of ordinary backups
    prune      `backup --prune`
    moments    times and timestamps on the command line
"""
