"""`nokv-node recover`: `command` has the steps and the files, and `text` prints a plan. nokv.recovery does the work."""
