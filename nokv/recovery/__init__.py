"""Recovery after a lost majority: makes a working cluster from the data of the stopped stores that have survived.

    each survivor                    anywhere                          each survivor
    survey_store ──► Survey ───────► make_plan ──► Plan, with report ──► begin_rewrite, rewrite

Raft cannot continue without a majority, so a recovery does not continue any group. It replays the logs, takes each key
range from its most advanced replica, and founds a new region on this data. docs/architecture/recovery.md has the
reasons.

- A survey changes nothing, and a plan depends only on the surveys.
- A rewrite can be repeated after a crash at any point. The store does not start in between.
- Only `procedure`, `directory`, `kept_copy` and `salvage` use files or a clock, so the simulator runs all other
  modules unchanged.

Files:

    procedure       the order of these steps on data directories
    replay          applies the logs of a stopped store without Raft
    survey          what one store has after its replay
    histories       refuses stores that were founded again or recovered separately
    ranges          chooses the replica of each key range
    transactions    decides the locks, and finds transactions that are incomplete
    control_plane   the new state of group 0
    plan            combines these decisions
    report          the plan as operators and their programs read it
    rewrite         changes a store as the plan says
    directory       opens the data directory of a stopped node
    kept_copy       copies a data directory before its rewrite
    salvage         finds what damaged directories still have, for a backup
"""
