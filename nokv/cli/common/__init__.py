"""What all commands use: they read the command line, find the nodes, print results, and end with an exit code.

entry       runs a command, and turns results and errors into exit codes
arguments   lets options stand before or after subcommands, and finds repeated and lost values
options     options that several commands have
quantities  the types of options that take a duration or a size
questions   warnings, and questions on a terminal
doubts      warnings about keys that look like patterns, and about options without effect
paths       the type of arguments that name a local file
reach       finds the nodes that a command asks
output      JSON, tables and bytes
hints       completes the commands in printed remedies
"""
