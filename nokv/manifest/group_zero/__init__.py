"""This node's part in group 0: the state machine of its replica, and the work that only the leader does.

The rules are pure functions and classes in `nokv.control`. Most modules here have a *driver*, which passes the time and
the messages to these rules, and turns the results into commands for the log of group 0.

`state_machine`  Applies the entries of the log to the replicated state.
`proposals`      Proposes commands, and keeps the commands that the log does not accept at once.
`oracle`         Runs the timestamp oracle; `clock_mark` records the oracle's time for a recovery.
`grants`         Gives timestamps and ids to region leaders, or forwards their requests to the leader of group 0.
`client_grants`  Gives timestamps and ids to clients.
`safe_point`     Advances the timestamp below which old versions may be collected.
`scheduling`     Runs the planner that splits, merges and moves regions; `cluster_reader` makes its views.
`data_format`    Raises the data format after an upgrade.
`access`         Manages users and roles.
`settings`       Combines the settings of the cluster with the settings of this node.
"""
