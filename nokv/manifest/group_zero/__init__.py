"""This node's part in group 0: the state machine of its replica, and the work that only the leader does.

The rules are pure functions and classes in `nokv.control`. The drivers here pass the time and the messages to these
rules, and propose the resulting commands: `oracle` (timestamps), `safe_point` (collection of old versions),
`scheduling` (changes of regions, with the announcements in `bulk_loads`). `grants` serves requests of region leaders,
and forwards them if another store leads. `proposals` keeps the commands that the log does not accept at once.
"""
