"""What all processes share: start-up, ports, logging, backoff, exit codes, and fault injection for tests.

Processes:
    process          the common start of the child processes of a node
    console          writes the log to stderr without blocking
    exit_codes       the exit codes of all commands and processes
    installation     identifies the installed code, and tests whether it can run a node
    variant          whether the installed modules are compiled
    hidden_threads   threads that the surrounding program does not notice
    fault_sites      places at which tests make a process crash, fail or stall
Time:
    backoff          pauses that double after each failure
Network:
    ports            the addresses on which a server listens, and the port that routers share
    ip_versions      whether a socket connects with IPv4 or IPv6
    io_threads       distributes connections over the I/O threads of libzmq
    socket_events    the state of a ZeroMQ socket, for loops that poll its descriptor
Files:
    files            replaces files durably, and keeps their owner and mode
    key_files        the file with a CURVE key pair
    text_files       reads texts that people edit
    topology         the file with the stores and regions of a new cluster
"""
