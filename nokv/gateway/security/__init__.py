"""Who may use the gateway, and for what.

    tls         the TLS context, which follows its files
    validity    reads the dates between which certificates are valid
    passwords   hashes of passwords, and their verification within limits
    users       the gateway's copy of the cluster's users and their permissions
    login       the user of one connection
    commands    the permissions that a command needs
    refusals    the log of refused connections, logins and commands

All connections share one client with the gateway's own CURVE key, because a gateway does not have the secret keys of
its users. Sharing also lets the calls of several connections travel in one request. The nodes check only the
permissions of the gateway's key. The gateway checks the permissions of a connection's user before a command reaches the
client, and gives no user more permissions than the gateway's key has (users.py).
"""
