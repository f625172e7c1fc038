"""What the gateway does about clients that time out and repeat their commands. These modules perform no I/O.

presence    whether the client is still there, and so whether its command may start or commit
stalls      the times in which the gateway was paused or cut off, and so could not see its clients leave
arrivals    when the waiting requests of a connection have arrived
pipeline    whether a reply may invite the client to repeat its commands
signs       the signs of life that keep a client from timing out
libraries   what the name of a client's library selects
"""
