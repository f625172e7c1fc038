"""Who may use the gateway, and for what.

    tls         the TLS context, which follows its files
    validity    reads the dates between which certificates are valid
    passwords   hashes of passwords, and their verification within limits
    users       the gateway's copy of the cluster's users and their rights
    login       the user of one connection
    commands    the rights that a command needs
    refusals    the log of refused connections, logins and commands

All connections share one client with the gateway's own key, because a gateway does not have the secret keys of its
users, and so that their calls travel in the same requests. The nodes check the rights of that key. The gateway checks
the rights of a connection's user before a command reaches the client, and limits them to its own.
"""
