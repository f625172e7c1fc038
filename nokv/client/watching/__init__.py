"""Watches: the changes of a key range as they happen (`client.watch`).

window           the changes up to one timestamp, in commit order, with bounded memory
spool            the temporary file in which a window sorts a large backlog
expiries         when the values of a range expire
delivery         what one watch returns, and the position at which it can be continued
reader           requests to the leaders of all regions of a range
feed             reads a range for all watches of a client that need it
async_watch      the watch of an asynchronous client
blocking_watch   the twin for threads
background_loop  the thread in which an asynchronous client reads for blocking watches
"""
