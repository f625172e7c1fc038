"""Tests the client with the Python and the wheels of Windows.

__main__   sets up Wine, installs the wheel, starts nodes, and runs the checks
checks     runs on the client's system, which can also be a real Windows or a Mac
app        the program of a user, for uvicorn and for `nokv table put`
"""
