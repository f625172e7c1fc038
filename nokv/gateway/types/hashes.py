from nokv.gateway.call import Command

COMMANDS: dict[bytes, Command] = {}
