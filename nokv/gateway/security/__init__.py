"""Who may use the gateway, and for what.

tls         the TLS context, which follows its files
refusals    the log of refused connections, logins and commands
"""
