"""The supervisor: starts the node's processes, restarts them when they end, and stops them in order.

The supervisor is the parent of all other processes of a node. It reads and writes no data.

    supervisor.py         the main loop: phases, signals, draining
    children.py           starts child processes, reads their output and collects their exit codes
    restarts.py           decides whether and when an ended process is started again
    code_changes.py       restarts the whole node if a process ends after other code was installed
    hanging_routers.py    finds a router that hangs while the other routers work
    memory_watch.py       measures the memory of the processes, and recognises kills by the kernel
    supervisor_status.py  writes the supervisor's status file, which lists the processes
    service_manager.py    reports to systemd: ready, draining, watchdog
    log_relay.py          forwards the log lines of the processes; nokv.runtime.console writes them to stderr
    signals.py            makes signals readable for the main loop
"""
