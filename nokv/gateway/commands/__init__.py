"""The Redis commands that the gateway supports. The table names the function of each command.

    table        the table of commands
    keys         deletion, renaming, expiry, inspection and listing of keys
    connection   commands about the connection and the server
    scripts      EVAL and SCRIPT
    read_ahead   predicts the commands of a script, so that their reads share round trips
    bits         strings as bitmaps
    sort         the command SORT
    publish      PUBLISH and PUBSUB
    lcs          the command LCS

The arguments of these functions are described in nokv.gateway.call.
"""
