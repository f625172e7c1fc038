"""`nokv-node recover`: `command` has the options and checks, and `text` prints a plan. nokv.recovery does the work."""
