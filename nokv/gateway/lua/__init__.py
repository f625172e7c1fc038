"""Runs Lua scripts in child processes. A process can be killed at any point of a script, also inside a C function.

    cache         the texts of scripts, by user and SHA1
    pool          the child processes, their limits, and the messages that they exchange with the gateway
    child         the program of a child process, which is the only module that imports lupa
    main.lua      the main loop of a child, and the library `redis`
    replies.lua   converts replies to Lua values and back
    sandbox.lua   the read-only globals of a script
    cjson.lua, cmsgpack.lua, struct.lua, bit.lua    the libraries that Redis has in C

No Python object is passed to Lua. The gateway checks each command of a script, as it checks those of a client.
"""
